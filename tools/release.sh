#!/usr/bin/env bash
# Usage: tools/release.sh build|check|publish [PACKAGE…]
#
# Builds the packages into dist/release, runs the registries' offline checks on them, or publishes them. The release
# workflow and rehearse.sh both call this script. Publishing skips or overwrites what a previous attempt has uploaded,
# so you can repeat it after a failure.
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
chart=$out/helm/distrilock-$version.tgz
local_registries=${LOCAL_REGISTRIES:-}

fail() {
  echo "$1" >&2
  exit 1
}

maven() {
  mvn --batch-mode --quiet --file client/java -Prelease -Dmaven.test.skip -Dmaven.install.skip "$@"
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
}

check_python() {
  python_tool twine check --strict "$out"/python/*
  python3 -m zipfile --list "$out"/python/*.whl | grep licenses/LICENSE || fail "The wheel lacks its licence."
}

publish_python() {
  if [[ $local_registries ]]; then
    cp "$out"/python/* "$local_registries/"
  else
    python_tool twine upload --non-interactive --skip-existing "$out"/python/*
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
  ls "$out/java/distrilock-client-$version"{,-sources,-javadoc}.jar
}

# Maven signs and uploads only what it builds in the same run.
publish_java() {
  local url=https://repo.maven.apache.org/maven2 target=-Pcentral
  if [[ $local_registries ]]; then
    url=file://$local_registries/maven
    target=-DaltDeploymentRepository=local::$url
  fi
  if curl -fsI "$url/${group//.//}/distrilock-client/$version/distrilock-client-$version.pom" >/dev/null; then
    echo "$group:distrilock-client $version is already published."
  else
    maven "$target" deploy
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

publish_image() {
  [[ -z $local_registries ]] || fail "The image has no local registry."
  for architecture in amd64 arm64; do
    docker load --input "$out/image/$architecture.tar"
    docker push "$image:$version-$architecture"
  done
  docker buildx imagetools create --tag "$image:$version" "$image:$version"-{amd64,arm64}
}

action=${1:-}
[[ $action =~ ^(build|check|publish)$ ]] || fail "Usage: tools/release.sh build|check|publish [PACKAGE…]"
shift
# Maven Central is the most likely to reject a release, so it comes before anything else becomes permanent.
[[ $# -gt 0 ]] || set -- java python npm go helm

if [[ $action == publish && -z $local_registries ]]; then
  [[ ${GITHUB_REF:-} == "refs/tags/v$version" ]] || fail "Only the release workflow publishes, from the tag v$version."
fi
for package; do
  [[ $(type -t "${action}_$package") == function ]] || fail "Unknown package: $package"
  echo "== $action $package"
  if [[ $action == build ]]; then rm -rf "${out:?}/$package" && mkdir -p "$out/$package"; fi
  ("${action}_$package")
done
