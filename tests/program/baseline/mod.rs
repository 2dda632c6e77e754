//! Keeps the promise in `src/docs/operations/upgrades.md`: this build opens the data directories
//! and the bucket of each release, and still provides its API and its names.
//!
//! The other tests write and read with the same code, so they do not notice a changed format. Each
//! release therefore leaves a *baseline* in `tests/baseline`, an archive that is never changed:
//!
//! | Path | Content |
//! |---|---|
//! | `data` | the data directory of a node that was killed |
//! | `bucket` | its backup |
//! | `tls` | its key and its tokens, which protect nothing else |
//! | `primary`, `standby` | the data directories of two clusters whose nodes were killed |
//! | `api.binpb` | the descriptors of `proto/` |
//! | `names.txt` | its commands, flags, settings, metrics and library names |
//!
//! `STORE_BASELINE=1 cargo test --test program baseline:: -- --ignored` stores a new one.

mod api;
mod archive;
mod compression;
mod content;
mod earlier;
mod level_4;
mod names;
mod pair;
mod queues;

use std::fs;
use std::path::Path;

use prost_reflect::DescriptorPool;
use quipu::proto::{DESCRIPTORS, FILE_DESCRIPTORS};
use quipu_testing::temp_dir;

use self::archive::{DIRECTORY, Unpacked, pack, releases};
use self::content::Server;

const API: &str = "api.binpb";
const NAMES: &str = "names.txt";
const CHANGELOG: &str = include_str!("../../../deploy/CHANGELOG.md");

#[tokio::test(flavor = "multi_thread")]
async fn the_data_directory_of_each_release_opens() {
    for release in releases() {
        expect_data_directory(&release).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bucket_of_each_release_is_restored() {
    for release in releases() {
        expect_bucket(&release).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_and_the_standby_of_each_release_continue() {
    for release in releases() {
        pair::expect(&Unpacked::of(&release)).await;
    }
}

#[test]
fn the_api_of_each_release_is_still_provided() {
    for release in releases() {
        let descriptors = fs::read(Unpacked::of(&release).root().join(API)).unwrap();
        let released = DescriptorPool::decode(descriptors.as_slice()).unwrap();
        let missing = api::incompatibilities(&released, &DESCRIPTORS);
        assert!(missing.is_empty(), "clients of {} rely on: {missing:#?}", release.display());
    }
}

#[test]
fn the_names_of_each_release_remain_or_have_an_upgrade_step() {
    for release in releases() {
        let listed = fs::read_to_string(Unpacked::of(&release).root().join(NAMES)).unwrap();
        let released = listed.lines().map(str::to_owned).collect();
        // Older sections describe the steps to that release.
        let version = release.file_name().unwrap().to_str().unwrap().trim_end_matches(".tar.gz");
        let later = CHANGELOG.split(&format!("\n## {version}")).next().unwrap();
        let removed = names::removed(&released, &names::current(), later);
        assert!(
            removed.is_empty(),
            "users of {version} rely on these names; keep them, or name them in backticks in an \
             upgrade step in deploy/CHANGELOG.md: {removed:#?}"
        );
    }
}

/// Runs every night, so that it still works on the day of a release.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn this_build_leaves_a_baseline() {
    let root = temp_dir();
    content::create(root.path()).await;
    pair::create(root.path()).await;
    fs::write(root.path().join(API), FILE_DESCRIPTORS).unwrap();
    fs::write(root.path().join(NAMES), Vec::from_iter(names::current()).join("\n")).unwrap();
    let name = concat!(env!("CARGO_PKG_VERSION"), ".tar.gz");
    let archive = root.path().join(name);
    pack(root.path(), &[&content::PARTS[..], &pair::PARTS, &[API, NAMES]].concat(), &archive);
    expect_data_directory(&archive).await;
    expect_bucket(&archive).await;
    pair::expect(&Unpacked::of(&archive)).await;
    if std::env::var_os("STORE_BASELINE").is_some() {
        let stored = Path::new(DIRECTORY).join(name);
        assert!(!stored.exists(), "{name} exists: delete it only if it was never released");
        fs::copy(archive, stored).unwrap();
    }
}

async fn expect_data_directory(archive: &Path) {
    let unpacked = Unpacked::of(archive);
    let server = Server::continuing(&unpacked, "data");
    content::expect_coordinators(&server).await;
    content::expect(&server).await;
}

async fn expect_bucket(archive: &Path) {
    let unpacked = Unpacked::of(archive);
    let server = Server::continuing(&unpacked, "restored");
    server.run(&format!("backup restore {} --drill --yes", unpacked.bucket_url()));
    content::expect(&server).await;
}
