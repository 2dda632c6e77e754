//! A file system in an image file.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tempfile::TempDir;

use crate::kernel::{self, Cut};
use crate::temp_dir;

const BUSY_TRIES: usize = 200;

/// The type of an image's file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// ext4.
    Ext4,
    /// XFS, which needs at least 300 MiB.
    Xfs,
}

/// A mounted image. Dropping it unmounts and removes the image.
pub struct Image {
    /// Also contains files of the tests that are not part of the file system.
    dir: TempDir,
    is_mounted: bool,
}

impl Image {
    /// Creates an image of `bytes` bytes with blocks of `block_bytes` bytes, and checks that this
    /// machine can mount it and cut its power.
    pub fn make(kind: FileSystem, bytes: u64, block_bytes: u32) -> Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "only root can mount a file system");
        let dir = temp_dir();
        let mut image = Self { dir, is_mounted: false };
        fs::create_dir(image.mount_point())?;
        File::create(image.file())?.set_len(bytes)?;
        let (program, options) = match kind {
            FileSystem::Ext4 => ("mkfs.ext4", format!("-q -F -m 0 -b {block_bytes}")),
            FileSystem::Xfs => ("mkfs.xfs", format!("-q -b size={block_bytes}")),
        };
        run(Command::new(program).args(options.split(' ')).arg(image.file()))?;
        image.mount("defaults")?;
        kernel::cut_power(&File::open(image.mount_point())?, Cut::Nothing)?;
        image.unmount()?;
        Ok(image)
    }

    /// Returns a path next to the file system, which a power failure does not affect.
    pub fn sibling_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn file(&self) -> PathBuf {
        self.sibling_path("image")
    }

    /// Returns the mount point of the file system.
    pub fn mount_point(&self) -> PathBuf {
        self.sibling_path("mount")
    }

    /// Mounts the image. The kernel replays the journal of the file system.
    pub fn mount(&mut self, options: &str) -> Result<()> {
        let options = format!("loop,{options}");
        let file = self.file();
        let mount_point = self.mount_point();
        // Another process may take the free loop device first.
        retry(|| {
            let mut mount = Command::new("mount");
            mount.args(["-o", &options]).arg(&file).arg(&mount_point);
            run(&mut mount)
        })?;
        self.is_mounted = true;
        Ok(())
    }

    /// Unmounts the image and releases the loop device. A process that is just ending may still use
    /// it.
    pub fn unmount(&mut self) -> Result<()> {
        let mount_point = self.mount_point();
        retry(|| run(Command::new("umount").arg(&mount_point)))?;
        self.is_mounted = false;
        Ok(())
    }

    /// Simulates a power failure. All later writes fail.
    pub fn cut_power(&self, cut: Cut) -> Result<()> {
        let mount = File::open(self.mount_point())?;
        kernel::cut_power(&mount, cut).context("cut the power")
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        if self.is_mounted && self.unmount().is_err() {
            // The unmount completes when the last process stops using the file system.
            let _ = run(Command::new("umount").arg("-l").arg(self.mount_point()));
        }
    }
}

/// Retries an operation that other processes can briefly block.
fn retry(attempt: impl Fn() -> Result<()>) -> Result<()> {
    for _ in 1..BUSY_TRIES {
        if attempt().is_ok() {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(5));
    }
    attempt()
}

fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().display().to_string();
    let output = match command.output() {
        Err(error) if error.kind() == ErrorKind::NotFound => bail!("{program} is not installed"),
        output => output?,
    };
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program}: {}", text.trim());
    Ok(())
}
