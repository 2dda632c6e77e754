# The jobs of the long tests, for `tests/run`. src/docs/internals/testing.md describes them, and
# .github/workflows/night.yaml runs each one on a machine of its own.
#
# A job must end within an hour on two cores, including its builds. To test more, run it more often:
# each run has another seed.

JOBS=(
    replicas simulation scripts power-cuts chaos chaos-bucket chaos-pair tls operations upgrade
    kafka clients pages release packages planted-engine planted-nodes fuzz-storage fuzz-wire
)
# The Debian packages that the jobs need in addition. They also need micromamba.
NIGHT_PACKAGES=(buildah iptables podman postgresql runc)

job_replicas() {
    PROPTEST_RNG_SEED=$QUIPU_SEED step 'unit tests' cargo test --locked --lib
    QUIPU_SIM_SEEDS=3000 step 'replicas with random faults' suite engine simulated_replicas::
    step 'large compaction' suite engine threaded_replicas:: --ignored
}

job_simulation() {
    QUIPU_SIM_SEEDS=100 step 'nodes with random faults' suite simulation random::
}

job_scripts() {
    QUIPU_SIM_SEEDS=4 step 'nodes with scripts' suite simulation --skip random::
    QUIPU_SIM_SEEDS=4 step 'long scripts' suite simulation --ignored
}

job_power-cuts() {
    QUIPU_POWER_CUTS=2000 step 'power cuts' part_system power_cuts::
}

chaos() { part_system "$@" --ignored --nocapture --test-threads=1; }

job_chaos() {
    step 'chaos' chaos chaos::night
}

job_chaos-bucket() {
    step 'chaos with a bucket, with attacks, and on links' \
        chaos chaos:: --skip chaos::night --skip chaos::a_pair
}

job_chaos-pair() {
    step 'chaos with a standby' chaos chaos::a_pair
}

job_tls() {
    export QUIPU_TEST_TLS=1
    # The tests of Kafka clients have nodes with TLS of their own, and the HTTP client of the tests
    # has no TLS.
    step 'cluster with TLS' \
        part_system --skip kafka:: --skip without_tls --skip chaos:: --skip power_cuts::
    step 'servers with TLS' suite api limits:: metrics:: peers::
    step 'commands with TLS' suite program cli::groups:: cli::queues::
    step 'nodes with TLS' \
        suite simulation --skip={kafka,random,sqs,web}:: --skip without_tls
    unset QUIPU_TEST_TLS
}

# QUIPU_OLD_PROGRAM can name the program to upgrade from. By default, the last release is built.
job_upgrade() {
    step 'build' cargo build --locked --profile checked --bin quipu || return
    step 'upgrade from the last release' \
        bash tests/upgrade/run target/checked/quipu "${QUIPU_OLD_PROGRAM:-}"
}

# The next five jobs share the system tests that are too slow for each change.
slow() { part_system --ignored --test-threads=2 "$@"; }

job_operations() {
    step 'demonstrations, definitions and a baseline' suite program --ignored
    step 'upgrades' slow operations::upgrades::
    # These tests mostly wait until a problem has lasted long enough to be reported.
    step 'remedies' part_system --ignored operations:: --skip operations::upgrades::
}

job_kafka() {
    step 'Kafka clients and applications' slow kafka::
}

job_pages() {
    RUSTDOCFLAGS='-D warnings' step 'documentation of the crates' \
        cargo doc --locked --workspace --no-deps --document-private-items
    step 'pages of the manual' slow pages:: --skip pages::install
}

job_release() {
    step 'release files' bash deploy/release && step 'installation' slow pages::install
}

job_packages() {
    step 'installation from packages and from Git' bash tests/packages
}

# Runs all that the other jobs leave, so that no new test is forgotten.
job_clients() {
    # Beside a second of these tests, a new JVM gets too little processor time to connect.
    step 'takeovers' part_system --ignored --test-threads=1 standby::
    step 'other clients' slow --skip={chaos,power_cuts,operations,kafka,pages,standby}::
}

job_planted-engine() {
    QUIPU_PLANTED_PROGRAMS='engine|quipu-engine' step 'bugs in the engine' \
        bash tests/planted_bugs/run
}

job_planted-nodes() {
    QUIPU_PLANTED_PROGRAMS='simulation|system' step 'bugs in whole nodes' \
        bash tests/planted_bugs/run
}

# Two jobs, because ten targets and their build would take more than an hour.
STORAGE_TARGETS=(entry_decode index_parse journal_open log_open segment_open)

job_fuzz-storage() {
    step 'fuzzing of stored formats' bash tests/fuzz/run "${STORAGE_TARGETS[@]}"
}

# Runs all other targets, so that no new one is forgotten.
job_fuzz-wire() {
    local corpus targets=()
    for corpus in tests/fuzz/corpus/*; do
        [[ " ${STORAGE_TARGETS[*]} " == *" ${corpus##*/} "* ]] || targets+=("${corpus##*/}")
    done
    step 'fuzzing of requests' bash tests/fuzz/run "${targets[@]}"
}

# Runs some jobs, or all of them: `night [JOB...]`.
night() {
    local job
    export QUIPU_NIGHT=1 SUITE_TIME_MAX=${SUITE_TIME_MAX:-1h}
    rm -f target/tests-*.log
    for job in "${@:-${JOBS[@]}}"; do "job_$job"; done
}
