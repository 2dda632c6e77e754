//! The requests and responses that the server knows, as tables of fields and versions.

pub mod acls;
pub mod admin;
pub mod apis;
pub mod describe;
pub mod groups;
pub mod records;
pub mod share;
pub mod transactions;
