# The function `copy_with_patch`, for the scripts that build a changed version of the project.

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
