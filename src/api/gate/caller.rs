//! An admitted client. All permission checks, quotas and audit entries of requests begin here.
//!
//! # Invariants
//! * A Kafka request or AMQP method requires the permissions of the equivalent gRPC call, so that
//!   no protocol grants extra access. Only a Kafka request for a producer id requires none.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quipu_engine::group::{Group, user_of_generated};
use quipu_engine::wait;
use quipu_protocol::proto::access::{Guarded, Need, Object, Permission};
use quipu_protocol::proto::{Method, UnaryRequest};

use super::authorized::need;
use super::{Authorized, Gate, to};
use crate::access::user::unique_name;
use crate::access::{Access, Credential, Principal, View};
use crate::clients::audit::{Actor, Change};
use crate::error::{AccessError, invalid};
use crate::limits::calls::Holder;
use crate::limits::quota::Throttle;
use crate::limits::read_buffer::Disconnect;
use crate::{Context, Error};

/// Interval at which open streams are checked if the metadata does not change: tokens expire, and
/// `admin.token` can be deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of permissions that one call watches.
const NEEDS_MAX: usize = 10_000;
/// A request that needs no permission. Authorizing this request checks only the credential.
pub const NO_NEEDS: &[Need<'_>] = &[];

/// The way by which a request has arrived.
#[derive(Debug)]
pub enum Origin {
    /// A gRPC call of a client. HTTP, SQS and SNS make such calls, too.
    Grpc(Method),
    /// A gRPC call of another node, which has already checked its client.
    Node,
    /// A request of a Kafka client. `is_forwarded` is true if another node holds the connection.
    Kafka { connection: Disconnect, is_forwarded: bool },
    /// The connection of an AMQP client.
    Amqp,
}

/// A client whose credential was checked. A cheap clone.
#[derive(Debug, Clone)]
pub struct Caller {
    login: Arc<Login>,
    /// The name of the request in the audit log, like `LogService/Produce` or `Kafka/Produce`.
    method: &'static str,
    /// True for the calls that manage users. These need a valid token even while TLS is optional.
    is_about_users: bool,
}

#[derive(Debug)]
struct Login {
    gate: Gate,
    origin: Origin,
    address: IpAddr,
    /// `None` on a node without TLS, for other nodes, and for a client without a valid token while
    /// the cluster changes to TLS. Such a caller passes all permission checks.
    user: Option<Principal>,
    throttle: Throttle,
    /// The `Read` and `Group` permissions that the requests of a gRPC call have needed so far. The
    /// call ends when the user loses one of them: see [`Caller::refused`].
    watched: Mutex<Vec<Need<'static>>>,
}

/// The proof that a request has waited for the read quota of its user.
#[derive(Debug, Clone, Copy)]
pub struct ReadTurn(());

/// The proof that a request was charged to the write quota of its user.
#[derive(Debug, Clone, Copy)]
pub struct WriteTurn(());

impl Gate {
    /// Checks the credential of a client, before its requests are read. `method` names the request
    /// in the audit log. A failed login is an argument too, so that the audit log records it.
    ///
    /// # Errors
    /// The error in `credential`; [`Error::Access`]; [`Error::Starting`].
    pub async fn admit(
        &self,
        origin: Origin,
        method: &'static str,
        address: IpAddr,
        credential: Result<Option<Credential<'_>>, Error>,
    ) -> Result<Caller, Error> {
        let is_about_users = matches!(origin, Origin::Grpc(method) if method.is_about_users());
        let mut user = None;
        let mut throttle = Throttle::default();
        if let Some(access) = self.access()
            && !matches!(origin, Origin::Node)
        {
            match authenticate(access, address, credential).await {
                Ok(proven) => {
                    throttle = self.context().throttle(proven.name());
                    user = Some(proven);
                }
                Err((actor, error)) => {
                    self.refuse(actor, method, is_about_users, error)?;
                    // INVARIANT: a caller without a user passes all later checks.
                    assert!(
                        !access.is_required() && !is_about_users,
                        "{method} from {address} was admitted without a user, although it needs one"
                    );
                }
            }
        }
        let watched = Mutex::default();
        let login = Login { gate: self.clone(), origin, address, user, throttle, watched };
        Ok(Caller { login: Arc::new(login), method, is_about_users })
    }

    /// Records a failed check, and returns `error` if the call must fail.
    ///
    /// While the cluster changes to TLS, the call continues and this function returns `Ok`. Calls
    /// about users fail even then: otherwise any client could make itself an administrator.
    fn refuse(
        &self,
        actor: Actor,
        method: &'static str,
        is_about_users: bool,
        error: Error,
    ) -> Result<(), Error> {
        let is_accepted = !self.access().is_some_and(Access::is_required) && !is_about_users;
        // A starting node refuses calls, too. No permission is missing then, so nothing is noted.
        if matches!(error, Error::Access(_) | Error::TlsRequired) {
            let clients = self.context().clients();
            clients.refused.note(actor.client(), method, &error, is_accepted);
            let object = match &error {
                Error::Access(AccessError::Denied { name, .. }) => name,
                _ => "",
            };
            if !is_accepted {
                clients.audit.refuse(actor, method, object, error.to_string());
            }
        }
        if is_accepted { Ok(()) } else { Err(error) }
    }
}

impl Caller {
    pub fn gate(&self) -> &Gate {
        &self.login.gate
    }

    pub(super) fn context(&self) -> &Context {
        self.gate().context()
    }

    /// Returns the same client, for a request with another name in the audit log.
    #[must_use]
    pub fn for_method(&self, method: &'static str) -> Self {
        Self { method, ..self.clone() }
    }

    /// Reports an error through `quipu doctor`, for a protocol that cannot carry its text.
    pub fn note_refusal(&self, error: &Error) {
        self.context().clients().refused.note(self.actor().client(), self.method, error, false);
    }

    /// Returns the user, if the client has logged in.
    pub fn user(&self) -> Option<&Principal> {
        self.login.user.as_ref()
    }

    /// Returns the name of the user, which is empty if the client has not logged in.
    pub fn user_name(&self) -> &str {
        self.user().map_or("", Principal::name)
    }

    /// Returns the name that marks a generated queue as the user's own. It is empty if the client
    /// has not logged in.
    ///
    /// # Errors
    /// [`Error::Access`] if the user has been deleted.
    pub fn unique_name(&self) -> Result<String, Error> {
        unique_name(self.context(), self.user_name())
    }

    /// Returns true for a client of a node with TLS, whose credential this node has examined.
    pub fn is_checked(&self) -> bool {
        self.gate().access().is_some() && !matches!(self.login.origin, Origin::Node)
    }

    pub(crate) fn is_node(&self) -> bool {
        matches!(self.login.origin, Origin::Node)
    }

    pub(crate) fn is_amqp(&self) -> bool {
        matches!(self.login.origin, Origin::Amqp)
    }

    /// Returns the user or IP address whose call limit applies.
    pub fn holder(&self) -> Holder {
        self.user().map_or(Holder::Address(self.login.address), Principal::holder)
    }

    /// Returns the part of the cluster that the client sees in lists.
    pub fn view(&self) -> View {
        let state = self.context().node().state();
        match self.subject() {
            Some((access, user)) if !access.allows_everything(user) => {
                View::of_user(state, user.name())
            }
            _ => View::complete(state),
        }
    }

    /// Returns the user and the verifier of its permissions, unless the caller passes all checks.
    fn subject(&self) -> Option<(&Access, &Principal)> {
        self.gate().access().zip(self.user())
    }

    /// Checks the permissions for a request, and writes a refusal to the audit log.
    ///
    /// # Errors
    /// [`Error::Access`]; [`Error::Starting`]; [`Error::LimitReached`] if a gRPC call needs too
    /// many permissions to watch.
    pub async fn check(&self, request: &dyn Guarded) -> Result<(), Error> {
        match (self.find_denial(request).await, &self.login.origin) {
            (None, Origin::Grpc(_)) if self.user().is_some() => self.watch(request),
            (None, _) => Ok(()),
            (Some(error), origin) => {
                let refused = self.refuse(error);
                if let Err(Error::Access(AccessError::InvalidToken(_))) = refused
                    && let Origin::Kafka { connection, .. } = origin
                {
                    // Kafka clients give up after an error, but they log in with their next token
                    // if the connection ends without a response.
                    connection.cancel();
                    return std::future::pending().await;
                }
                refused
            }
        }
    }

    async fn find_denial(&self, request: &dyn Guarded) -> Option<Error> {
        let (access, user) = self.subject()?;
        let own_queues = WithOwnQueues { caller: self, request };
        let request = if self.is_amqp() { &own_queues } else { request };
        access.authorize(user, request).await.err()
    }

    /// Remembers the permissions that [`Self::refused`] watches.
    fn watch(&self, request: &dyn Guarded) -> Result<(), Error> {
        let mut watched = self.login.watched.lock().expect("no thread panics with the lock");
        request.needs(&mut |need| {
            // Only reads and group memberships last. Other requests end without a wait, and the
            // next request is checked again.
            let lasts = matches!(need.permission, Permission::Read | Permission::Group)
                && matches!(need.object, Object::Name | Object::TopicsOfGroup);
            // The list stops one entry above the limit, which makes the call fail below.
            if lasts && watched.len() <= NEEDS_MAX && watched.iter().all(|known| *known != need) {
                watched.push(need.into_owned());
            }
        });
        if watched.len() > NEEDS_MAX {
            let limit = "topics and groups in one call";
            return Err(Error::LimitReached { limit, max: NEEDS_MAX as u64 });
        }
        Ok(())
    }

    /// Checks that the client has logged in as an administrator, even while TLS is optional.
    ///
    /// # Errors
    /// Those of [`Self::check`].
    pub async fn authorize_user_changes(&self) -> Result<Authorized<to::ChangeUsers>, Error> {
        if self.user().is_none() {
            return Err(invalid("only an administrator who has logged in may change users").into());
        }
        let strict = Self { is_about_users: true, ..self.clone() };
        strict.check(&need::<to::Administer>("")).await?;
        Ok(Authorized::new(self, ""))
    }

    /// Returns true if the client has the permissions for a request, according to the metadata on
    /// this node. Unlike [`Self::check`], writes no refusal to the audit log.
    pub fn may(&self, request: &dyn Guarded) -> bool {
        self.subject().is_none_or(|(access, user)| access.may(user, request))
    }

    /// Like [`Self::may`], for one permission. The empty name stands for any object.
    pub fn has(&self, permission: Permission, name: &str) -> bool {
        self.may(&Need::new(permission, Object::Name, name))
    }

    /// Waits until the client may no longer make its gRPC call.
    pub async fn refused(self) -> Error {
        self.loses(&*self.login).await
    }

    /// Waits until the client's credential is no longer valid.
    pub async fn logged_out(self) -> Error {
        self.loses(&NO_NEEDS).await
    }

    /// Waits until the client may no longer send `request`. Never ends for a caller without a user.
    pub async fn loses(&self, request: &dyn Guarded) -> Error {
        if self.user().is_none() {
            return std::future::pending().await;
        }
        let mut changes = self.context().node().watch_access();
        loop {
            // The first check comes before the wait: the user can have changed since the call was
            // admitted.
            if let Some(error @ Error::Access(_)) = self.find_denial(request).await
                && let Err(error) = self.refuse(error)
            {
                return error;
            }
            // `changed` cannot fail, because this call keeps the node alive.
            wait::at_most(CHECK_INTERVAL, changes.changed()).await;
        }
    }

    fn refuse(&self, error: Error) -> Result<(), Error> {
        self.gate().refuse(self.actor(), self.method, self.is_about_users, error)
    }

    /// Returns the throttle of the client's user.
    pub fn throttle(&self) -> &Throttle {
        &self.login.throttle
    }

    /// Like [`Self::throttle`], but without effect on a forwarded request, which the node with the
    /// client's connection has already charged.
    pub fn connection_throttle(&self) -> Throttle {
        match self.login.origin {
            Origin::Kafka { is_forwarded: true, .. } => Throttle::default(),
            _ => self.throttle().clone(),
        }
    }

    /// Waits until the quota allows the next read. The protocol reports the size of its encoded
    /// response with [`Throttle::count_read`].
    ///
    /// # Errors
    /// [`Error::AboveQuota`] after `wait_max`.
    pub async fn wait_to_read(&self, wait_max: Duration) -> Result<ReadTurn, Error> {
        self.connection_throttle().wait_to_read(wait_max).await.map(ReadTurn)
    }

    /// Waits until the quota allows a write of `bytes` bytes, and counts them.
    ///
    /// # Errors
    /// [`Error::AboveQuota`] after `wait_max`.
    pub async fn wait_to_write(
        &self,
        bytes: usize,
        wait_max: Duration,
    ) -> Result<WriteTurn, Error> {
        self.connection_throttle().write(bytes, wait_max).await.map(WriteTurn)
    }

    /// Begins the audit entry of a request. Returns `None` unless a client makes an administrative
    /// change.
    pub fn begin_change<Q: UnaryRequest>(&self, request: &Q) -> Option<Change> {
        if !Q::METHOD.is_administrative() || matches!(self.login.origin, Origin::Node) {
            return None;
        }
        Change::begin(self.context().clients(), self.actor(), self.method, request)
    }

    /// Like [`Self::begin_change`], for a change of `queue`. The audit log omits temporary queues,
    /// because applications create thousands of them.
    pub(super) fn begin_queue_change(
        &self,
        queue: &Group,
        request: &impl UnaryRequest,
    ) -> Option<Change> {
        if queue.is_temporary() { None } else { self.begin_change(request) }
    }

    fn actor(&self) -> Actor {
        let address = self.login.address;
        self.user().map_or_else(|| Actor::at(address), |user| user.actor(address))
    }
}

/// The permissions that the call has needed so far.
impl Guarded for Login {
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>)) {
        self.watched.lock().expect("no thread panics with the lock").as_slice().needs(visit);
    }
}

/// A request of an AMQP client. The queues whose names the server has generated for its user need
/// fewer permissions.
struct WithOwnQueues<'a> {
    caller: &'a Caller,
    request: &'a dyn Guarded,
}

impl Guarded for WithOwnQueues<'_> {
    fn needs(&self, visit: &mut dyn FnMut(Need<'_>)) {
        self.request.needs(&mut |need| {
            // A deleted user owns no queue.
            let is_own = user_of_generated(&need.name)
                .is_some_and(|owner| self.caller.unique_name().is_ok_and(|user| user == owner));
            if !is_own {
                visit(need);
                return;
            }
            let is_read = need.object == Object::TopicsOfGroup;
            let permission = if is_read { Permission::Read } else { Permission::Group };
            visit(Need { permission, object: Object::OwnQueue, name: need.name });
        });
    }
}

/// Returns the user that a credential proves. An error comes with the client for the audit log.
#[expect(clippy::result_large_err, reason = "the caller takes the error apart at once")]
async fn authenticate(
    access: &Access,
    address: IpAddr,
    credential: Result<Option<Credential<'_>>, Error>,
) -> Result<Principal, (Actor, Error)> {
    let claimed = match credential {
        Ok(Some(credential)) => access.identify(credential).await,
        Ok(None) => Err(invalid("this call needs a token").into()),
        Err(error) => Err(error),
    };
    let user = claimed.map_err(|error| (Actor::at(address), error))?;
    match access.authorize(&user, &NO_NEEDS).await {
        Ok(()) => Ok(user),
        // The client has not proven the name, so the audit log must not show it as that user.
        Err(error) => Err((Actor { user: String::new(), ..user.actor(address) }, error)),
    }
}
