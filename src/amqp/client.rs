//! The state that the channels of a connection share.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use quipu_api::gate::{Caller, Gate};
use quipu_api::limits::quota::Throttle;
use quipu_api::names::stored_name;
use quipu_api::queue::declared::Membership;
use quipu_engine::cluster::State;
use quipu_engine::group::{Group, Member, QueueRole};
use quipu_engine::wait;
use quipu_protocol::proto::access::Guarded;
use quipu_protocol::proto::stream;
use quipu_protocol::types::{Id, Level, now_ms};
use tokio::sync::watch;
use uuid::Uuid;

use super::Server;
use super::exception::{Code, Exception};
use super::handshake::{Agreement, Peer};
use super::output::Output;

/// A client that has opened its connection.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) server: Arc<Server>,
    pub(super) peer: Peer,
    pub(super) agreement: Agreement,
    /// Identifies the connection as the owner of exclusive queues.
    pub(super) id: Id,
    /// The account for the memory of the connection.
    pub(super) account: stream::Client,
    pub(super) output: Arc<Output>,
    pub(super) throttle: Throttle,
    /// The last login. The client can renew its token.
    pub(super) login: watch::Sender<Caller>,
    /// The first reason to close the connection that one of its tasks has found.
    failure: watch::Sender<Option<Exception>>,
    exclusive_queues: Mutex<HashMap<Id, ExclusiveQueue>>,
}

/// A queue that ends with the connection.
#[derive(Debug)]
pub(super) struct ExclusiveQueue {
    pub(super) membership: Membership,
    pub(super) queue: Group,
    /// True if the client itself is deleting the queue.
    pub(super) is_deleted: bool,
}

impl Client {
    pub(super) fn new(
        server: Arc<Server>,
        peer: Peer,
        agreement: Agreement,
        caller: Caller,
        account: stream::Client,
        output: Arc<Output>,
    ) -> Self {
        Self {
            server,
            peer,
            agreement,
            id: Uuid::new_v4().into(),
            account,
            output,
            throttle: caller.throttle().clone(),
            login: watch::Sender::new(caller),
            failure: watch::Sender::new(None),
            exclusive_queues: Mutex::default(),
        }
    }

    pub(super) fn gate(&self) -> &Gate {
        &self.server.gate
    }

    /// Returns false while the cluster can still return to version 0.1. Until then, it accepts what
    /// that version accepts, and stores nothing that it would misread.
    pub(super) fn is_upgraded(&self) -> bool {
        self.gate().topology().level() >= Level::SECOND
    }

    pub(super) fn caller(&self) -> Caller {
        self.login.borrow().clone()
    }

    /// Returns the caller for a method, which the audit log shows under that name.
    pub(super) fn caller_of(&self, method: &'static str) -> Caller {
        self.login.borrow().for_method(method)
    }

    /// Returns the name that a queue or an exchange of the client has in the cluster.
    pub(super) fn stored<'a>(&self, name: &'a str) -> Cow<'a, str> {
        stored_name(&self.agreement.virtual_host, name)
    }

    /// Describes a queue or an exchange for an error, as RabbitMQ does.
    pub(super) fn describe(&self, kind: &str, name: &str) -> String {
        let virtual_host = &self.agreement.virtual_host;
        format!(
            "{kind} '{name}' in vhost '{}'",
            if virtual_host.is_empty() { "/" } else { virtual_host }
        )
    }

    /// Returns a new name for a queue that belongs to the client's user.
    pub(super) fn generate_name(&self, prefix: &str) -> Result<String, Exception> {
        let random = Uuid::new_v4().simple();
        Ok(match self.caller().unique_name()?.as_str() {
            "" => format!("{prefix}{random}"),
            user => format!("{prefix}{random}.{user}"),
        })
    }

    /// Returns the queue with an AMQP name, if it exists.
    ///
    /// # Errors
    /// The queue is exclusive to another connection, belongs to another virtual host, or is an
    /// exclusive queue of this connection that the cluster has removed.
    pub(super) fn find_queue(
        &self,
        state: &State,
        name: &str,
    ) -> Result<Option<Arc<Group>>, Exception> {
        let stored = self.stored(name);
        let Some(queue) = state.groups().named(&stored) else {
            let is_lost = |owned: &ExclusiveQueue| owned.queue.name == stored && owned.must_exist();
            return if self.exclusive_queues().values().any(is_lost) {
                Err(lost())
            } else {
                Ok(None)
            };
        };
        if !queue.mode().is_queue() {
            return Ok(None);
        }
        if queue.is_temporary() && queue.member(self.id).is_none() {
            return Err(Code::ResourceLocked.because(format!(
                "cannot obtain exclusive access to locked {}; another connection has declared it",
                self.describe("queue", name)
            )));
        }
        if let Some(declaration) = &queue.settings().declaration
            && declaration.name != name
        {
            return Err(Code::PreconditionFailed.because(format!(
                "the queue '{}' in another vhost has the name '{stored}' in the cluster, so {} \
                 cannot exist; use another name",
                declaration.name,
                self.describe("queue", name)
            )));
        }
        Ok(Some(queue.clone()))
    }

    /// Like [`Self::find_queue`], but the queue must exist.
    pub(super) fn queue(&self, state: &State, name: &str) -> Result<Arc<Group>, Exception> {
        self.find_queue(state, name)?.ok_or_else(|| self.missing("queue", name))
    }

    pub(super) fn missing(&self, kind: &str, name: &str) -> Exception {
        Code::NotFound.because(format!("no {}", self.describe(kind, name)))
    }

    /// Describes the client as a member of a queue.
    pub(super) fn member(&self, id: Id, role: QueueRole, tag: &str) -> Member {
        Member {
            id,
            join_id: id,
            client_id: tag.chars().filter(|c| !c.is_control()).collect(),
            node: self.gate().topology().id().0,
            address: self.peer.address.to_string(),
            queue_role: role.into(),
            joined_ms: now_ms(),
            ..Member::default()
        }
    }

    /// Returns the exclusive queues of the connection, by id.
    pub(super) fn exclusive_queues(&self) -> MutexGuard<'_, HashMap<Id, ExclusiveQueue>> {
        self.exclusive_queues.lock().expect("no thread panics with the lock")
    }

    /// Waits until the client loses one of these permissions, or its login. Never ends on a node
    /// without TLS.
    pub(super) async fn loses(&self, needs: &dyn Guarded) -> Exception {
        let mut logins = self.login.subscribe();
        loop {
            let caller = logins.borrow_and_update().clone();
            tokio::select! {
                error = caller.loses(needs) => return error.into(),
                // `changed` cannot fail, because this client has the sender.
                _ = logins.changed() => {}
            }
        }
    }

    /// Closes the connection.
    pub(super) fn fail(&self, exception: Exception) {
        self.failure.send_modify(|failure| {
            failure.get_or_insert(exception);
        });
    }

    /// Returns the first argument of [`Self::fail`], if there was one.
    pub(super) fn failure(&self) -> Option<Exception> {
        self.failure.borrow().clone()
    }

    /// Waits for [`Self::fail`].
    pub(super) async fn failed(&self) -> Exception {
        wait::for_value(self.failure.subscribe(), Option::is_some).await;
        self.failure().expect("the wait ends with a failure")
    }

    /// Writes the reason to the log why a channel or the connection is closed. Many applications do
    /// not show that reason.
    pub(super) fn report(&self, exception: &Exception) {
        report(&self.server, &self.peer, exception);
    }
}

impl ExclusiveQueue {
    /// Returns false if the queue can have ended as its client has asked.
    fn must_exist(&self) -> bool {
        let is_auto_deleted =
            self.queue.settings().declaration.as_ref().is_some_and(|it| it.is_auto_deleted);
        !self.is_deleted && !is_auto_deleted && self.queue.expire_after_idle_ms == 0
    }
}

/// Returns the exception for a client whose consumer or exclusive queue the cluster has removed,
/// because its node was cut off. It closes the connection, because libraries then declare their
/// queues and consumers again.
pub(super) fn lost() -> Exception {
    Code::ConnectionForced.because(
        "the cluster has removed a consumer or an exclusive queue of this connection; connect \
         again",
    )
}

/// Like [`Client::report`], also for a client that has not logged in.
pub(super) fn report(server: &Server, peer: &Peer, exception: &Exception) {
    let is_expected = exception.code == Code::NotFound || server.gate.is_draining();
    let address = peer.address;
    let text = exception.to_string();
    if is_expected {
        // Libraries ask with a passive declaration whether a queue exists.
        tracing::debug!(%address, "refusing an AMQP client: {text:?}");
    } else if let Some(count) = server.log.count() {
        // The text can have names that the client has chosen, so it is escaped.
        tracing::warn!(%address, count, "refusing AMQP clients: {text:?}");
    }
}
