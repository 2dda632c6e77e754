//! The calls of all services, as their `.proto` files declare them.
//!
//! The build script lists them, so a new call needs nothing here. The service between nodes that do
//! not run yet has no [`Method`]: see [`PeerRequest`].
//!
//! # Invariants
//! * Calls between nodes require no permissions, so the client port never serves them.

use std::collections::BTreeSet;

use super::access::{Guarded, Need, kinds};
use super::stream::{DecodeMessage, EncodeMessage, SmallMessage};
use super::v1::Permission;
use super::{internal, v1};

const PUBLIC_PREFIX: &str = "/quipu.v1.";
const USER_PREFIX: &str = "/quipu.v1.UserService/";

/// The effect of a repeated call, by the option `idempotency_level` in its declaration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Idempotency {
    /// None: the call can be repeated.
    Repeatable,
    /// A second change: the call must not be repeated if its outcome is unknown.
    Once,
}

/// The request of a call that has one request and one response.
pub trait UnaryRequest: Guarded + EncodeMessage + DecodeMessage + Clone {
    /// The response.
    type Response: EncodeMessage + DecodeMessage;
    /// The call.
    const METHOD: Method;
}

/// The request of a call of `PeerService`. A node serves these calls from its start, without the
/// limits for clients.
pub trait PeerRequest: EncodeMessage + DecodeMessage {
    /// The response.
    type Response: EncodeMessage + DecodeMessage;
    /// The HTTP path.
    const PATH: &'static str;
}

macro_rules! peer_methods {
    ($($path:literal ($request:ty) -> $response:ty;)*) => {
        $(impl PeerRequest for $request {
            type Response = $response;
            const PATH: &'static str = $path;
        })*
    };
}

macro_rules! methods {
    ($(
        $name:ident $path:literal $idempotency:ident $is_read_only:literal
        $(($request:ty) -> $response:ty)?;
    )*) => {
        /// A call.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Method {
            $(#[doc = $path] $name),*
        }

        impl Method {
            /// All calls, in the order of their numbers.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the call with this HTTP path.
            pub fn of(path: &str) -> Option<Self> {
                match path {
                    $($path => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// Returns the HTTP path.
            pub const fn path(self) -> &'static str {
                match self {
                    $(Self::$name => $path),*
                }
            }

            /// Returns the effect of a repetition.
            pub const fn idempotency(self) -> Idempotency {
                match self {
                    $(Self::$name => Idempotency::$idempotency),*
                }
            }

            /// Returns true if the call is declared with `NO_SIDE_EFFECTS`.
            pub const fn is_read_only(self) -> bool {
                match self {
                    $(Self::$name => $is_read_only),*
                }
            }
        }

        $($(impl UnaryRequest for $request {
            type Response = $response;
            const METHOD: Method = Method::$name;
        })?)*
    };
}

include!(concat!(env!("OUT_DIR"), "/methods.rs"));

impl Method {
    /// Returns true if clients may make the call, and not only other nodes.
    pub fn is_public(self) -> bool {
        self.path().starts_with(PUBLIC_PREFIX)
    }

    /// Returns true if the call is about users.
    pub fn is_about_users(self) -> bool {
        self.path().starts_with(USER_PREFIX)
    }

    /// Returns true if the call changes topics, groups, users, links or nodes. Calls that store,
    /// read or acknowledge records do not count, nor do the reports that links send all the time.
    /// For ApplyChange, the call that it contains counts.
    pub fn is_administrative(self) -> bool {
        let is_routine = matches!(
            self,
            Self::Produce
                | Self::ProduceStream
                | Self::InitProducer
                | Self::Write
                | Self::Publish
                | Self::Consume
                | Self::CommitOffsets
                | Self::Receive
                | Self::Ack
                | Self::Nack
                | Self::Extend
                | Self::Work
                | Self::KeepRecords
                | Self::ReportMirrors
                | Self::Pull
                | Self::GetDefinitions
        );
        !is_routine && self != Self::ApplyChange && self.is_public() && !self.is_read_only()
    }

    /// Returns the names of the service and the method, like `LogService/Produce`.
    pub fn name(self) -> &'static str {
        self.path().rsplit('.').next().unwrap_or_default()
    }

    /// Returns the declaration of the call.
    #[cfg(feature = "server")]
    pub fn descriptor(self) -> prost_reflect::MethodDescriptor {
        let (service, name) = self.path()[1..].split_once('/').expect("a path has two parts");
        let service = super::DESCRIPTORS.get_service_by_name(service);
        let found = service.and_then(|service| service.methods().find(|call| call.name() == name));
        found.expect("the build script has listed the same calls")
    }

    /// Returns the full names of the services for clients.
    pub fn public_services() -> BTreeSet<&'static str> {
        let public = Self::ALL.iter().filter(|method| method.is_public());
        public.filter_map(|method| method.path().split('/').nth(1)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_found_by_its_path() {
        for method in Method::ALL {
            assert_eq!(Method::of(method.path()), Some(*method));
        }
        assert_eq!(Method::of("/quipu.v1.LogService/Nothing"), None);
        assert_eq!(Method::Produce.name(), "LogService/Produce");
        assert!(Method::Produce.is_public() && !Method::ApplyCommands.is_public());
        assert!(Method::public_services().contains("quipu.v1.LogService"));
    }

    /// If a declaration lost its option, clients would give up after the first failure. With a
    /// wrong one, they could make a change twice.
    #[test]
    fn calls_that_add_something_are_not_repeated() {
        let of = |idempotency| {
            let all = Method::ALL.iter().filter(move |method| method.idempotency() == idempotency);
            all.map(|method| method.name().split('/').nth(1).unwrap())
        };
        let adds = [
            "Add",
            "ApplyChange",
            "Consume",
            "Create",
            "Delete",
            "Detach",
            "Drop",
            "Failover",
            "Produce",
            "Publish",
            "Recover",
            "Redrive",
            "Reset",
            "Restore",
            "Skip",
            "Work",
            "Write",
        ];
        for name in of(Idempotency::Once) {
            assert!(adds.iter().any(|verb| name.starts_with(verb)), "{name} can be repeated");
        }
        for name in of(Idempotency::Repeatable) {
            let is_addition = adds.iter().any(|verb| name.starts_with(verb));
            let is_exception = ["CreateExchange", "DeleteRecords"].contains(&name);
            assert!(!is_addition || is_exception, "{name} must not be repeated");
        }
    }
}
