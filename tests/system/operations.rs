//! Failures and operations of clusters that consist of server processes.

mod addresses;
mod bucket;
mod clocks;
mod directories;
mod disks;
mod doctor;
mod group_members;
mod hangs;
mod health;
mod membership;
mod recovery;
mod remedies;
mod restored;
mod status;
mod upgrades;
