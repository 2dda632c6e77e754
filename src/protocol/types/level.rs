//! Feature levels, with which nodes of different versions work together.
//!
//! New formats, commands and messages belong to a new level. A cluster uses a level after its
//! upgrade is finalized. Until then, all nodes write and send only what the earlier version knows,
//! and each node can return to that version.

/// A feature level. It includes the lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(pub u32);

impl Level {
    /// The level of version 0.1. Data with a lower number is migrated to it.
    pub const FIRST: Self = Self(3);
    /// The level of version 0.2.
    pub const SECOND: Self = Self(4);
    /// The highest level that this version supports.
    pub const NEWEST: Self = Self::SECOND;
}
