# Functions for the scripts that build a changed version of the project.

# Makes DIRECTORY a copy of the working tree with PATCH applied: `copy_with_patch DIRECTORY PATCH`.
#
# Only files that differ from the last copy are written, so cargo compiles only what has changed.
# The copy has a repository of its own, in which the patch is staged: after a change there,
# `git diff HEAD` prints the new patch.
copy_with_patch() {
    local copy=$1 patch=$2 tree commit
    [[ -d $copy/.git ]] || git init --quiet "$copy"
    local git=(git --git-dir="$copy/.git" -c user.name=test -c user.email=test@localhost)
    local staging=(env GIT_INDEX_FILE="$PWD/$copy/.git/staging" "${git[@]}" --work-tree=.)
    "${staging[@]}" add --all
    commit=$("${git[@]}" commit-tree -m unchanged "$("${staging[@]}" write-tree)")
    "${git[@]}" update-ref HEAD "$commit"
    "${staging[@]}" apply --cached "$patch"
    tree=$("${staging[@]}" write-tree)
    git -C "$copy" read-tree --reset -u "$tree"
}

# Runs cargo in such a copy: `cargo_in DIRECTORY COMMAND ARGUMENT...`.
#
# All copies share the project's target directory, so that no dependency is compiled again. Cargo
# would mistake the crates of a copy for those of the project, and overwrite them. A profile setting
# that is unique to the copy, the number of codegen units, gives their files different names.
cargo_in() {
    local crate units settings=()
    local upper=(quipu quipu-{client,api,kafka,amqp,web,link,bucket,control,grpc,node,cli,testing})
    units=$((300 + $(cksum <<<"$1" | cut -d ' ' -f 1) % 100))
    for crate in "${upper[@]}" quipu-{protocol,engine,engine-testing}; do
        settings+=(--config "profile.checked.package.$crate.codegen-units=$units")
    done
    # Compiling takes longer than the tests of a copy, so only the engine is optimized.
    for crate in "${upper[@]}"; do
        settings+=(--config "profile.checked.package.$crate.opt-level=0")
    done
    cargo "$2" --locked --profile checked --manifest-path "$1/Cargo.toml" --target-dir target \
        "${settings[@]}" "${@:3}"
}
