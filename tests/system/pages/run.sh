# Runs the examples of one page from top to bottom, in one shell: `bash run.sh PROGRAM PAGE`.
#
# * A `console` block has commands after `$ `. Each command must succeed, and must print the lines
#   that follow it. `…` stands for any text. A command with the comment `stop with Ctrl-C` is
#   stopped when it has printed these lines.
# * Any other program is saved under the file name in its first line.
#
# The shell has an empty environment, an empty home directory and namespaces of its own, so the
# printed ports, host names and paths are free. `steps.sh` does what a page describes only in words.

set -euo pipefail
if [[ $$ != 1 ]]; then
    ROOT=$(realpath "$(dirname "$0")/../../..")
    # The namespaces have no network.
    bash "$ROOT/tests/system/pages/download.sh" "$2"
    [[ $2 != */go.md && $2 != */clients/testing.md ]] || {
        go -C "$ROOT/src/sdk/go" mod tidy -diff
        go_settings=(
            GOPROXY="file://$(go env GOMODCACHE)/cache/download" GOSUMDB=off
            GOMODCACHE="$(go env GOMODCACHE)" GOCACHE="$(go env GOCACHE)"
        )
    }
    [[ $2 != */typescript.md ]] || npm_cache=$(npm config get cache)
    [[ $(id -u) == 0 ]] || as_root=--map-root-user
    exec env --ignore-environment ROOT="$ROOT" PATH="$ROOT/target/tools/python/bin:$PATH" \
        LANG=C.UTF-8 CARGO_HOME="${CARGO_HOME:-$HOME/.cargo}" \
        RUSTUP_HOME="${RUSTUP_HOME:-$HOME/.rustup}" "${go_settings[@]}" \
        npm_config_cache="${npm_cache:-}" npm_config_offline=true MAVEN_FILES="$HOME/.m2" \
        unshare ${as_root:-} --net --mount --pid --fork --kill-child --mount-proc \
        bash "$0" "$(realpath "$1")" "$2" 2>&1
fi
PROGRAM=$1 PAGE=$2
ip link set lo up
mount -t tmpfs none /run
mkdir -p /run/{bin,home/quipu/target/debug}
ln -s "$PROGRAM" /run/bin/quipu
export HOME=/run/home PATH=/run/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
# pip finds the packages that `tests/run` has installed, and downloads nothing.
export PYTHONPATH=$(echo "$ROOT"/target/tools/python/lib/*/site-packages) \
    PIP_NO_INDEX=1 PIP_NO_BUILD_ISOLATION=false
echo "127.0.0.1 localhost $(hostname) log-1 hq-1 kafka-1" >/run/hosts
mount --bind /run/hosts /etc/hosts
cd ~/quipu
cp -r "$ROOT/proto" .
mkdir src && ln -s "$ROOT/src/sdk" src
source "$ROOT/tests/system/pages/steps.sh"

fail() {
    echo "FAILED: $PAGE: $1"
    exit 1
}

has_printed() {
    local line
    for line in "${expected[@]}"; do
        grep --text --quiet --perl-regexp -- "\\Q${line//…/\\E.*\\Q}\\E" "$printed" || return
    done
}

run_command() {
    [[ $command ]] || return 0
    local printed=$(mktemp --tmpdir=/run) status=0
    before "$command"
    echo "\$ $command"
    if [[ $command == *'stop with Ctrl-C' ]]; then
        set -m
        eval "$command" >"$printed" 2>&1 &
        set +m
        local job=$! end=$((SECONDS + 120))
        until has_printed || ! kill -0 $job || ((SECONDS > end)); do sleep 0.1; done
        kill -INT -- -$job || status=$?
        wait $job || true
    else
        eval "$command" >"$printed" 2>&1 || status=$?
    fi
    cat "$printed"
    ((status == 0)) || fail "the command has ended with status $status"
    ! grep --text --quiet '^KeyboardInterrupt' "$printed" || fail "Ctrl-C has printed a traceback"
    has_printed || fail "the command has not printed: ${expected[*]}"
    after "$command"
    command='' expected=() count=$((count + 1))
}

prepare
block='' command='' expected=() count=0
while IFS= read -r -u 9 line; do
    case $block:$line in
    :'```'*) block=${line#'```'} file='' ;;
    *:'```') run_command; block='' ;;
    :* | mermaid:* | text:*) ;;
    # An example from the source tree begins with its documentation, and has a test of its own.
    rust*:'//!'*) block=text ;;
    console:'$ '*) run_command; command=${line#'$ '} ;;
    console:*) if [[ $command == *\\ ]]; then command+=$'\n'$line; else expected+=("$line"); fi ;;
    *)
        if [[ ! $file ]]; then
            [[ $line =~ ^(#|//|\<!--)\ ([A-Za-z/_.]+\.[a-z]+)(\ --\>)?$ ]] ||
                fail "a program must begin with its file name: $line"
            file=${BASH_REMATCH[2]}
        fi
        printf '%s\n' "$line" >>"$file"
        ;;
    esac
done 9<"$ROOT/$PAGE" </dev/null
((count > 0)) || fail "the page has no command"
