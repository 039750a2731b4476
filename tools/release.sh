#!/usr/bin/env bash
# Usage: tools/release.sh build|check|publish [PACKAGE…]
#
# Builds the packages into dist/release, runs the registries' offline checks on them, or publishes them. The release
# workflow and rehearse.sh both call this script. Publishing skips or overwrites what a previous attempt has uploaded,
# so you can repeat it after a failure. It first tries the credentials for npm, PyPI, Go and the image.
#
# If LOCAL_REGISTRIES is set, it names a directory that stands in for the registries. Its file npm-flags selects
# an npm registry, with one flag on each line.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

version=$(jq -r .version deno.json)
image=$(sed -n 's/^  repository: //p' deploy/helm/distrilock/values.yaml)
group=$(sed -n 's|^  <groupId>\(.*\)</groupId>|\1|p' client/java/pom.xml)
out=$PWD/dist/release
npm_tarballs=("$out/npm/distrilock-client-$version.tgz" "$out/npm/distrilock-$version.tgz")
bundle=$PWD/client/java/target/central-publishing/central-bundle.zip
chart=$out/helm/distrilock-$version.tgz
local_registries=${LOCAL_REGISTRIES:-}

fail() {
  echo "$1" >&2
  exit 1
}

# The bundle for Maven Central depends on Maven's version, so the installed Maven only fetches the pinned one.
maven() {
  local pinned=3.9.12
  [[ -x dist/apache-maven-$pinned/bin/mvn ]] ||
    mvn --batch-mode --quiet --file client/java org.apache.maven.plugins:maven-dependency-plugin:3.8.1:unpack \
      "-Dartifact=org.apache.maven:apache-maven:$pinned:tar.gz:bin" "-DoutputDirectory=$PWD/dist" -Dmdep.overWriteReleases
  "dist/apache-maven-$pinned/bin/mvn" --batch-mode --quiet --file client/java -Prelease -Dmaven.test.skip \
    -Dmaven.install.skip "$@"
}

# Prints the workflow's OpenID Connect token for an audience.
identity_for() {
  curl -fsS -H "Authorization: Bearer $ACTIONS_ID_TOKEN_REQUEST_TOKEN" "$ACTIONS_ID_TOKEN_REQUEST_URL&audience=$1" |
    jq -er .value
}

python_tool() {
  if [[ ! -x dist/python-tools/bin/twine ]]; then
    python3 -m venv dist/python-tools
    dist/python-tools/bin/pip install --quiet build==1.6.1 twine==7.0.0
  fi
  dist/python-tools/bin/python -m "$@"
}

build_npm() {
  deno task --quiet pack
  mv "dist/distrilock-client-$version.tgz" "dist/distrilock-$version.tgz" "$out/npm/"
}

check_npm() {
  for tarball in "${npm_tarballs[@]}"; do
    npx -y publint@0.3.25 run --strict "$tarball"
    npx -y @arethetypeswrong/cli@0.18.6 --no-definitely-typed "$tarball"
  done
}

prepare_npm() {
  for name in @distrilock%2fclient distrilock; do
    curl -fsS --output /dev/null -X POST -H "Authorization: Bearer $(identity_for npm:registry.npmjs.org)" \
      "https://registry.npmjs.org/-/npm/v1/oidc/token/exchange/package/$name" ||
      fail "npm does not trust this workflow for ${name/\%2f//}. See \"Before the first release\" in CONTRIBUTING.md."
  done
}

publish_npm() {
  local flags=()
  if [[ $local_registries ]]; then mapfile -t flags <"$local_registries/npm-flags"; fi
  for tarball in "${npm_tarballs[@]}"; do
    name=$(tar xzOf "$tarball" package/package.json | jq -r .name)
    if [[ $(npm view "${flags[@]}" "$name@$version" version 2>/dev/null) == "$version" ]]; then
      echo "$name $version is already published."
    else
      npm publish "${flags[@]}" --access public "$tarball"
    fi
  done
}

build_python() {
  python_tool build --outdir "$out/python" client/python
  python_tool build --wheel --outdir "$out/python" tools/pypi
}

check_python() {
  python_tool twine check --strict "$out"/python/*
  for wheel in "$out"/python/*.whl; do
    python3 -m zipfile --list "$wheel" | grep licenses/LICENSE || fail "${wheel##*/} lacks its licence."
  done
}

prepare_python() {
  python_tool twine --version
  identity_for pypi | jq -R '{ token: . }' | curl -fsS --output /dev/null --json @- https://pypi.org/_/oidc/mint-token ||
    fail 'PyPI does not trust this workflow. See "Before the first release" in CONTRIBUTING.md.'
}

publish_python() {
  if [[ $local_registries ]]; then
    cp "$out"/python/* "$local_registries/"
  else
    # The client's extra requires the server, so the server comes first.
    python_tool twine upload --non-interactive --skip-existing "$out"/python/distrilock_server-*
    python_tool twine upload --non-interactive --skip-existing "$out"/python/distrilock-*
  fi
}

# A Go module is published as a tag, so there is nothing to build.
build_go() { :; }

check_go() {
  for module in client/go client/go/gocronlock; do
    go vet -C $module ./...
    go mod tidy -C $module -diff
  done
}

prepare_go() {
  git push --dry-run --atomic origin HEAD:refs/tags/client/go{,/gocronlock}/"v$version"
}

publish_go() {
  local remote=origin
  if [[ $local_registries ]]; then remote=$local_registries/git; fi
  git push --atomic "$remote" HEAD:refs/tags/client/go{,/gocronlock}/"v$version"
}

build_java() {
  maven package
  cp client/java/target/distrilock-client-"$version"*.jar "$out/java/"
}

check_java() {
  # See https://central.sonatype.org/publish/requirements/
  for element in name description url licenses developers scm; do
    grep -q "^  <$element>" client/java/pom.xml || fail "Maven Central requires <$element> in pom.xml."
  done
  maven -Pcentral -DskipUpload -Dgpg.skip deploy
  # Central rejects a bundle that has any other file, such as Maven's metadata.
  local base=${group//.//}/distrilock-client/$version/distrilock-client-$version
  diff <(printf '%s\n' "$base"{.pom,.jar,-sources.jar,-javadoc.jar} | sort) \
    <(jar tf "$bundle" | sed -E 's/\.(md5|sha[0-9]+)$//' | sort -u) || fail "The bundle for Central has the wrong files."
}

# Maven signs and uploads only what it builds in the same run.
publish_java() {
  local url=https://repo.maven.apache.org/maven2
  if [[ $local_registries ]]; then url=file://$local_registries/maven; fi
  if curl -fsI "$url/${group//.//}/distrilock-client/$version/distrilock-client-$version.pom" >/dev/null; then
    echo "$group:distrilock-client $version is already published."
  elif [[ $local_registries ]]; then
    maven -Pcentral -DskipUpload deploy
    python3 -m zipfile --extract "$bundle" "$local_registries/maven"
  else
    maven -Pcentral deploy
  fi
}

build_helm() {
  helm package --destination "$out/helm" deploy/helm/distrilock
}

check_helm() {
  helm lint --strict "$chart"
}

publish_helm() {
  if [[ $local_registries ]]; then
    cp "$chart" "$local_registries/"
    helm repo index "$local_registries"
  else
    helm push "$chart" "oci://${image%/*}/charts"
  fi
}

# The image is handled only if you name it, because it needs Docker, and is built once on each architecture.
build_image() {
  local architecture
  architecture=$(docker version --format '{{.Server.Arch}}')
  docker build -f deploy/docker/Dockerfile -t "$image:$version-$architecture" .
  docker save --output "$out/image/$architecture.tar" "$image:$version-$architecture"
}

check_image() {
  docker run --rm "$image:$version-$(docker version --format '{{.Server.Arch}}')" --version | grep -F "$version"
}

# Nothing refers to the tags of the single architectures.
prepare_image() {
  for architecture in amd64 arm64; do
    docker load --input "$out/image/$architecture.tar"
    docker push "$image:$version-$architecture"
  done
}

publish_image() {
  [[ -z $local_registries ]] || fail "The image has no local registry."
  docker buildx imagetools create --tag "$image:$version" "$image:$version"-{amd64,arm64}
}

action=${1:-}
[[ $action =~ ^(build|check|publish)$ ]] || fail "Usage: tools/release.sh build|check|publish [PACKAGE…]"
shift
# Maven Central validates a release only after its upload, so it comes before anything else becomes permanent.
[[ $# -gt 0 ]] || set -- java npm python go helm

if [[ $action == publish && -z $local_registries ]]; then
  [[ ${GITHUB_REF:-} == "refs/tags/v$version" ]] || fail "Only the release workflow publishes, from the tag v$version."
  for package; do
    [[ $(type -t "prepare_$package") == function ]] || continue
    echo "== prepare $package"
    ("prepare_$package")
  done
fi
for package; do
  [[ $(type -t "${action}_$package") == function ]] || fail "Unknown package: $package"
  echo "== $action $package"
  if [[ $action == build ]]; then rm -rf "${out:?}/$package" && mkdir -p "$out/$package"; fi
  ("${action}_$package")
done
