//! Feature levels, with which nodes of different versions work together.
//!
//! New formats, commands and messages belong to a new level. A cluster uses a level after its
//! upgrade is finalized. Until then, all nodes write and send only what the earlier version knows,
//! and each node can return to that version.

/// A feature level. It includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(pub u32);

impl Level {
    /// The level of version 0.1.0. Data with a lower number is from an unreleased build.
    pub const FIRST: Self = Self(3);
    /// The highest level that this version supports.
    pub const NEWEST: Self = Self::FIRST;
}
