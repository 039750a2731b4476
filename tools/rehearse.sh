#!/usr/bin/env bash
# Usage: deno task rehearse
#
# Rehearses the next release of the last commit in a temporary clone: sets a version and an address, builds and checks
# the packages, and publishes them to local registries. Then installs each package by name into an empty project, and
# runs the first example of its guide against the server from the npm package. Nothing is uploaded.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

missing=()
for tool in curl deno git go gpg helm jq java javadoc mvn node npm python3; do
  command -v $tool >/dev/null || missing+=("$tool")
done
if command -v python3 >/dev/null && ! python3 -c 'import ensurepip' 2>/dev/null; then missing+=(python3-venv); fi
if command -v python3 >/dev/null && python3 -c 'import sys; sys.exit(sys.version_info >= (3, 10))'; then
  missing+=(python3.10)
fi
if [[ ${#missing[@]} -gt 0 ]]; then
  echo "Cannot rehearse. Install these tools first: ${missing[*]}" >&2
  exit 69
fi

# The capitals and the different repository name show whether each registry gets the spelling that it needs.
repository=https://github.com/Example-Owner/example-repo
version=$(jq -r '.version | split(".") | "\(.[0]).\(.[1] | tonumber + 1).0"' deno.json)
scratch=$(mktemp -d)
clone=$scratch/clone
export LOCAL_REGISTRIES=$scratch/registries
# Empty caches, so that packages from an earlier rehearsal cannot be used.
export GOMODCACHE=$scratch/go GOFLAGS="-modcacherw -buildvcs=false"
export MAVEN_OPTS="${MAVEN_OPTS:-} -Dmaven.repo.local=$scratch/maven"
export GNUPGHOME=$scratch/gnupg NO_COLOR=1

finish() {
  local status=$?
  # shellcheck disable=SC2046
  kill $(jobs -p) 2>/dev/null || true
  gpgconf --kill gpg-agent
  wait
  if [[ $status -eq 0 ]]; then
    rm -rf "$scratch"
    echo "The rehearsal of $version passed in $SECONDS s." >&3
  else
    tail -n 40 "$scratch/log" >&3
    echo "The rehearsal failed. Its files and its logs are in $scratch." >&3
  fi
}
exec 3>&1 >"$scratch/log" 2>&1 </dev/null
trap finish EXIT

step() {
  printf '%4d s  %s\n' $SECONDS "$1" | tee -a "$scratch/log" >&3
}

# Starts a step in a new, empty project.
project() {
  step "Install and try $1"
  cd "$(mktemp -d "$scratch/project-XXXXXX")"
}

# Prints the first code block in the language $2 from the page $1.
first_block() {
  awk -v start="\`\`\`$2" 'inside && $0 == "```" { exit } inside; $0 == start { inside = 1 }' "$clone/docs/$1.md"
}

# Runs a command, which must succeed and print a fencing token.
expect_token() {
  timeout 120 "$@" | tee output
  grep -Eq 'token [0-9]+' output
}

free_address() {
  node -e 'const s = net.createServer().listen(0, "127.0.0.1", () => {
    console.log("127.0.0.1:" + s.address().port);
    s.close();
  })'
}

wait_for() {
  curl -fsS --noproxy '*' --retry 60 --retry-delay 1 --retry-all-errors --output /dev/null "http://$1"
}

step "Set the version $version and the address $repository"
# A new history, because git cannot push several tags from a shallow clone to an empty repository.
git init --quiet "$clone"
git -c safe.directory='*' archive HEAD | tar x -C "$clone"
cd "$clone"
git add --force .
# There is no entry for the next version just after a release.
grep -qi '^## .*unreleased' CHANGELOG.md || printf '## Unreleased\n\n%s\n' "$(<CHANGELOG.md)" >CHANGELOG.md
deno task --quiet set-release --version "$version" --repository $repository
git -c user.name=rehearsal -c user.email=rehearsal@example.invalid commit --quiet --no-gpg-sign --all -m Release
deno task --quiet test tests/tidy tests/conformance/compatibility_test.ts

for package in java python npm go helm; do
  step "Build and check $package"
  tools/release.sh build $package
  tools/release.sh check $package
done

step "Start local registries"
mkdir -m 700 "$LOCAL_REGISTRIES" "$GNUPGHOME"
git init --quiet --bare "$LOCAL_REGISTRIES/git"
gpg --batch --passphrase '' --quick-generate-key rehearsal@example.invalid rsa2048
MAVEN_GPG_KEY=$(gpg --armor --export-secret-keys)
export MAVEN_GPG_KEY
# Verdaccio has no uplink, so our names cannot resolve to anyone else's packages. Only Deno comes from npm.
npm install --prefix "$scratch/verdaccio" --ignore-scripts verdaccio@6.2.1
# shellcheck disable=SC2016
echo '{ storage: storage, max_body_size: 50mb, packages: { "**": { access: $all, publish: $all } } }' \
  >"$scratch/verdaccio/config.yaml"
npm_address=$(free_address)
"$scratch/verdaccio/node_modules/.bin/verdaccio" --config "$scratch/verdaccio/config.yaml" --listen "$npm_address" \
  &>"$scratch/verdaccio.log" &
npm_flags=(
  "--registry=http://$npm_address/"
  "--@distrilock:registry=http://$npm_address/"
  "--//$npm_address/:_authToken=none"
  "--@deno:registry=$(npm config get registry)"
)
printf '%s\n' "${npm_flags[@]}" >"$LOCAL_REGISTRIES/npm-flags"
wait_for "$npm_address/-/ping"
files_address=$(free_address)
python3 -m http.server --bind 127.0.0.1 --directory "$LOCAL_REGISTRIES" "${files_address#*:}" &
wait_for "$files_address"

step "Publish, and publish again as after a failure"
tools/release.sh publish
tools/release.sh publish | tee "$scratch/again"
[[ $(grep -c 'already published' "$scratch/again") -eq 3 ]]
for file in "$LOCAL_REGISTRIES/maven/io/github/example-owner/distrilock-client/$version"/*.{jar,pom}; do
  gpg --verify "$file.asc"
done

project "the server"
npm install "${npm_flags[@]}" --global --prefix "$PWD" distrilock
bin/distrilock --version | grep -F "$version"
address=$(free_address)
http_address=$(free_address)
bin/distrilock serve --directory locks --address "$address" --http-address "$http_address" &>"$scratch/server.log" &
wait_for "$http_address/readyz"
export DISTRILOCK_SERVER=distrilock://$address
# shellcheck disable=SC2016
expect_token bin/distrilock lock job -- sh -c 'echo token $DISTRILOCK_TOKEN'

project "the Node client"
npm install "${npm_flags[@]}" --prefix "$PWD" @distrilock/client
first_block guides/node ts >main.mjs
echo 'function rebill(_invoice, { token }) { console.log("token", token); }' >>main.mjs
expect_token node main.mjs

project "the Python client"
PIP_NO_INDEX=1 PIP_FIND_LINKS=$LOCAL_REGISTRIES sh -ec "$(first_block guides/python sh)"
first_block guides/python python >main.py
expect_token .venv/bin/python -I main.py

project "the server from PyPI and its pytest fixture"
python3 -m venv .venv
# Only other people's packages come from PyPI, so our names cannot resolve to anyone else's.
.venv/bin/pip download --dest others pytest "$LOCAL_REGISTRIES"/distrilock_server-*.whl
rm -f others/distrilock_server-*
PATH=$PWD/.venv/bin PIP_NO_INDEX=1 PIP_FIND_LINKS="$LOCAL_REGISTRIES others" /bin/sh -ec \
  "$(grep '^pip install' "$clone/docs/installation.md") pytest"
.venv/bin/distrilock --version | grep -F "$version"
# shellcheck disable=SC2016
expect_token .venv/bin/distrilock lock job -- sh -c 'echo token $DISTRILOCK_TOKEN'
first_block guides/testing python >test_locks.py
timeout 120 env PATH="$PWD/.venv/bin" pytest

project "the Go client and its adapter"
# Go fetches the modules from their tags, as the public proxy does.
export GOPRIVATE=${repository#https://} GIT_CONFIG_COUNT=1
export GIT_CONFIG_KEY_0=url.file://$LOCAL_REGISTRIES/git.insteadOf GIT_CONFIG_VALUE_0=$repository
go mod init example
first_block guides/go go >main.go
sh -ec "$(first_block guides/go sh)"
expect_token go run .
# In a second project, only the adapter's own requirement can select the client.
mkdir adapter
cd adapter
go mod init adapter
go get "$GOPRIVATE/client/go/gocronlock@v$version"
go build "$GOPRIVATE/client/go/gocronlock"
go list -m "$GOPRIVATE/client/go" | grep -F " v$version"

project "the Java client"
cat >pom.xml <<END
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId><artifactId>example</artifactId><version>1</version>
  <repositories><repository><id>rehearsal</id><url>file://$LOCAL_REGISTRIES/maven</url></repository></repositories>
  <dependencies>$(first_block guides/java xml)</dependencies>
</project>
END
mvn --batch-mode --quiet org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies
[[ $(ls target/dependency) == "distrilock-client-$version.jar" ]]
first_block guides/java java >Main.java
expect_token java -cp 'target/dependency/*' Main.java

project "the chart"
helm template distrilock distrilock --repo "http://$files_address" --set accessKeys.existingSecret=keys \
  --set tls.existingSecret=tls | grep -F "ghcr.io/example-owner/distrilock:$version"
