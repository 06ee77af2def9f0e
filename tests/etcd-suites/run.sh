#!/usr/bin/env bash
# Runs etcd's own tests against Taffrail, each in a process of its own, and prints a table.
#
#   run.sh [SUITE] [REGEX]    SUITE is `common` (the API and etcdctl, the default) or `e2e`
#
# etcd's sources come from its Go module and stay in .cache. The file `excluded` lists tests and subtests that cannot apply, with the
# reason. TAFFRAIL_BIN selects the server. A failed test keeps its output in .cache/etcd-suites/<version>/logs.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

readonly suite=${1:-common} regex=${2:-.}
server=$(realpath "${TAFFRAIL_BIN:-target/release/taffrail}")
etcd=$(realpath "$(tests/parity/build.sh | tail -n 1)")
readonly server etcd version=${etcd##*-}
readonly excluded=$PWD/tests/etcd-suites/excluded work=$PWD/.cache/etcd-suites/$version
mkdir -p "$work/bin" "$work/logs"
ln -sf "$etcd/etcdctl" "$etcd/etcdutl" "$work/bin"
# The gRPC proxy is a client of the server. Taffrail has none of its own.
cat > "$work/bin/etcd.new" <<EOF
#!/bin/sh
[ "\$1" = grpc-proxy ] && exec '$etcd/etcd' "\$@"
exec '$server' "\$@"
EOF
chmod +x "$work/bin/etcd.new"
mv "$work/bin/etcd.new" "$work/bin/etcd"
# There is no `etcd-last-release`, so the tests of upgrades and of mixed versions skip themselves. With Taffrail as both versions, some
# would pass without an upgrade.

# Downloads a module of etcd, and prints its directory.
download() {
    GOFLAGS=-mod=mod go mod download -json "go.etcd.io/etcd/$1@v$version" | sed -n 's/^\t"Dir": "\(.*\)",$/\1/p'
}

# The sources refer to other directories of etcd's repository, for which the published modules stand in.
prepare() {
    rm -rf "$work/source"
    cp -r --no-preserve=mode "$(download tests/v3)" "$work/source"
    cp --no-preserve=mode "$(download v3)/etcd.conf.yml.sample" "$work"
    cd "$work/source"
    awk '/^replace \(/ { inside = 1 } inside && /=>/ { print $1 } /^\)/ { inside = 0 }' go.mod |
        while read -r replaced; do go mod edit -dropreplace="$replaced"; done
}

# Go reports a test as passed if all its subtests were skipped. This succeeds if a log has a passed test without subtests, which Go
# would list right after it and indent.
has_passed_leaf() {
    awk '/^ *--- (PASS|SKIP): / {
            if (index($0, "-") <= passed) exit
            passed = $2 == "PASS:" ? index($0, "-") : 0
        }
        END { exit !passed }' "$1"
}

[[ -f $work/etcd.conf.yml.sample ]] || (prepare)
cd "$work/source"
GOFLAGS=-mod=mod go test -c -tags e2e -o "$work/$suite.test" "./$suite"
cd "$suite"

# The tests start each server on a terminal, where Taffrail writes text. They read JSON.
export ETCD_LOG_FORMAT=json

declare -A count=([pass]=0 [skip]=0 [FAIL]=0 [excluded]=0)
for name in $("$work/$suite.test" -bin-dir "$work/bin" -test.list "$regex" | grep '^Test'); do
    log=$work/logs/$name.log
    if reason=$(grep -Po "^$name \K.*" "$excluded"); then
        result=excluded
    else
        subtests=$(sed -n "s,^$name/\([^ ]*\) .*,\1,p" "$excluded" | paste -sd '|')
        reason=${subtests:+without $subtests}
        # The exit code is not that of the test: some leave a process behind, which etcd's check of the whole suite rejects.
        timeout 5m "$work/$suite.test" -bin-dir "$work/bin" -test.run "^$name\$" \
            -test.skip "${subtests:+^$name\$/^($subtests)\$}" -test.v &> "$log" || true
        case $(grep -Po "^--- \K(PASS|SKIP)(?=: $name )" "$log") in
            PASS) has_passed_leaf "$log" && result=pass || result=skip ;;
            SKIP) result=skip ;;
            *) result=FAIL reason=$log ;;
        esac
        [[ $result == FAIL ]] || rm "$log"
    fi
    count[$result]=$((count[$result] + 1))
    printf '%-9s %s%s\n' "$result" "$name" "${reason:+: $reason}"
done
echo "$suite: ${count[pass]} pass, ${count[FAIL]} fail, ${count[skip]} skipped by etcd, ${count[excluded]} excluded"
((count[FAIL] == 0))
