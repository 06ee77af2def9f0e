#!/bin/sh
# Builds etcd, etcdctl and etcdutl, at the version that go.mod requires, into <repository>/.cache/etcd-<version>/
# unless they are there, and prints that directory. `build.sh v3.6.17` builds that release instead.
set -eu
cd "$(dirname "$0")"

export GOFLAGS="${GOFLAGS:--p=2} -buildvcs=false"
export CGO_ENABLED=0

version=${1:-$(go list -m -f '{{.Version}}' go.etcd.io/etcd/server/v3)}
directory="$(cd ../.. && pwd)/.cache/${1:+other/}etcd-${version#v}"

build() {
    name=$1
    package=$2
    [ -x "$directory/$name" ] && return 0
    echo "building $name $version" >&2
    # Renamed when complete: another test run may start the binary at the same time.
    go build -trimpath -ldflags '-s -w' -o "$directory/$name.new.$$" "$package"
    mv "$directory/$name.new.$$" "$directory/$name"
}

mkdir -p "$directory"
if [ $# -gt 0 ]; then
    # A module of its own, so that the release gets the dependencies that it requires.
    cd "$directory"
    GOFLAGS="$GOFLAGS -mod=mod"
    [ -f go.mod ] || go mod init release
    for module in server etcdctl etcdutl; do
        go mod edit -require "go.etcd.io/etcd/$module/v3@$version"
    done
fi
build etcd go.etcd.io/etcd/server/v3
build etcdctl go.etcd.io/etcd/etcdctl/v3
build etcdutl go.etcd.io/etcd/etcdutl/v3
echo "$directory"
