# Downloads the programs that a page or the website needs into `target/tools`:
# `bash download.sh PAGE`, or `bash download.sh site`.

set -euo pipefail
cd "$(dirname "$0")"
TOOLS=$(realpath -m ../../../target/tools)

# Two pages can run at the same time, and need the same files.
lock() {
    mkdir -p "$TOOLS"
    exec 9>"$TOOLS/pages.lock"
    flock 9
}

kafka() { mvn --quiet --batch-mode dependency:copy-dependencies -DoutputDirectory="$TOOLS/kafka"; }

registry() {
    mvn --quiet --batch-mode dependency:copy -DoutputDirectory="$TOOLS/apicurio" \
        -Dartifact=io.apicurio:apicurio-registry-app:2.3.1.Final:tar.gz:all
    tar --extract --file "$TOOLS"/apicurio/*.tar.gz --directory "$TOOLS/apicurio"
}

python_packages() {
    cmp --silent requirements.txt "$TOOLS/pages-python/installed" && return
    rm -rf "$TOOLS/pages-python"
    "$TOOLS/python/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps \
        --only-binary :all: --target "$TOOLS/pages-python" --requirement requirements.txt
    cp requirements.txt "$TOOLS/pages-python/installed"
}

# Fills npm's cache with what the installation of the packed library asks for.
node_packages() {
    npm pack --silent --ignore-scripts --pack-destination "$TOOLS" ../../../src/sdk/typescript
    rm -rf "$TOOLS/pages-node"
    npm install --silent --prefix "$TOOLS/pages-node" --ignore-scripts "$TOOLS"/quipu-*.tgz
}

# Fills Maven's repository with the plugin that installs the library.
maven_plugins() {
    mvn --quiet --batch-mode --file ../../../src/sdk/java dependency:resolve-plugins
}

mdbook() {
    micromamba create --quiet --yes --prefix "$TOOLS/mdbook" --channel conda-forge \
        mdbook=0.5.2 mdbook-mermaid=0.17.0
}

case $(basename "$1" .md) in
from-kafka | kafka-connect) lock; kafka ;;
java) maven_plugins ;;
kubernetes) bash kubernetes.sh install ;;
schemas) lock; registry; python_packages ;;
site) mdbook ;;
tracing) lock; python_packages ;;
typescript) node_packages ;;
esac
