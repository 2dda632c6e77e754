//! Declares and deletes exchanges, and binds queues and exchanges to them.
//!
//! As for queues, a method that changes nothing only reads the metadata. It needs no permission to
//! manage the exchange then, and the audit log does not show it.

use std::borrow::Cow;

use quipu_api::exchange::message::comparable;
use quipu_api::gate::{Caller, to};
use quipu_api::names::{RESERVED_PREFIX, host_of_exchange};
use quipu_api::{Error, exchange};
use quipu_engine::cluster::command::Exchange;
use quipu_engine::cluster::{Rejection, State};
use quipu_protocol::proto::v1::{self as api, ExchangeType};
use quipu_protocol::types::Level;

use super::call;
use super::client::Client;
use super::codec::methods::{
    ExchangeBindOk, ExchangeDeclare, ExchangeDeclareOk, ExchangeDelete, ExchangeDeleteOk,
    ExchangeUnbindOk, QueueBindOk, QueueUnbindOk,
};
use super::codec::{Method, Table, Value};
use super::exception::{Code, Exception};

/// The fields that the four methods for bindings have in common.
struct BindingChange<'a> {
    source: &'a str,
    destination: &'a str,
    is_to_exchange: bool,
    routing_key: &'a str,
    arguments: &'a Table,
    is_removed: bool,
}

/// Serves `exchange.declare`.
pub(super) async fn declare(
    client: &Client,
    caller: &Caller,
    declare: &ExchangeDeclare,
) -> Result<ExchangeDeclareOk, Exception> {
    // RabbitMQ removes line breaks, too.
    let name = declare.exchange.replace(['\n', '\r'], "");
    refuse_default(&name)?;
    let stored = client.stored(&name);
    let state = caller.authorize::<to::Describe>(&stored).await?.newest_state().await?;
    let present = find(client, &state, &name)?;
    if declare.passive {
        return if present.is_some() {
            Ok(ExchangeDeclareOk {})
        } else {
            Err(client.missing("exchange", &name))
        };
    }
    let request =
        api::CreateExchangeRequest { exchange: Some(exchange_of(client, &stored, declare)?) };
    if let Some(present) = present {
        let declared = exchange::exchange_of(request.exchange.clone())?;
        if let Err(error) = present.check_same(&declared) {
            return Err(Code::PreconditionFailed.because(format!("inequivalent arg: {error}")));
        }
        // An exchange of an earlier version, or one from the command line, gets its host now.
        let adopts = present.lacks_host_of(&declared)
            && state.level() >= Level::SECOND
            && Exchange::predeclared(&stored).is_none();
        if adopts && caller.may(&request) {
            caller.call(request, call()).await?;
        }
        return Ok(ExchangeDeclareOk {});
    }
    if name.starts_with(RESERVED_PREFIX) {
        return Err(Code::AccessRefused
            .because(format!("exchange name '{name}' contains reserved prefix 'amq.*'")));
    }
    caller.call(request, call()).await?;
    Ok(ExchangeDeclareOk {})
}

/// Returns the exchange with an AMQP name, if it exists.
///
/// # Errors
/// It belongs to another virtual host. Two applications would share it without knowing.
fn find<'a>(
    client: &Client,
    state: &'a State,
    name: &str,
) -> Result<Option<Cow<'a, Exchange>>, Exception> {
    let stored = client.stored(name);
    let Some(exchange) = state.exchanges().get(&stored) else { return Ok(None) };
    let host = &exchange.virtual_host;
    if !host.is_empty() && host.trim_start_matches('/') != client.agreement.virtual_host {
        return Err(Code::PreconditionFailed.because(format!(
            "an exchange of vhost '{host}' has the name '{stored}' in the cluster, so {} cannot \
             exist; use another name",
            client.describe("exchange", name)
        )));
    }
    Ok(Some(exchange))
}

/// Returns the exchange that a declaration asks for.
fn exchange_of(
    client: &Client,
    stored: &str,
    declare: &ExchangeDeclare,
) -> Result<api::Exchange, Exception> {
    let is_delayed = declare.kind == "x-delayed-message";
    let kind = if is_delayed {
        let kind = declare.arguments.get("x-delayed-type").and_then(Value::as_text);
        kind.ok_or_else(|| {
            Code::PreconditionFailed
                .because("invalid arg 'x-delayed-type': name the type that routes the messages")
        })?
    } else {
        &declare.kind
    };
    let kind = match kind {
        "direct" => ExchangeType::Direct,
        "fanout" => ExchangeType::Fanout,
        "topic" => ExchangeType::Topic,
        "headers" => ExchangeType::Headers,
        _ => {
            return Err(Code::PreconditionFailed.because(format!(
                "unknown exchange type '{kind}'; use direct, fanout, topic, headers or \
                 x-delayed-message, or a queue with --keyed or --filter: see `quipu queue create \
                 --help`"
            )));
        }
    };
    let alternate = match declare.arguments.get("alternate-exchange").map(Value::as_text) {
        None => String::new(),
        Some(Some(name)) if !name.is_empty() => client.stored(name).into_owned(),
        Some(_) => {
            let text = "invalid arg 'alternate-exchange': use the name of an exchange other than \
                        the default exchange";
            return Err(Code::PreconditionFailed.because(text));
        }
    };
    Ok(api::Exchange {
        name: stored.to_owned(),
        r#type: kind.into(),
        alternate,
        delayed: is_delayed,
        internal: declare.internal,
        auto_delete: declare.auto_delete,
        transient: !declare.durable,
        virtual_host: host_of_exchange(&client.agreement.virtual_host, stored).to_owned(),
    })
}

/// Serves `exchange.delete`. As in RabbitMQ, it succeeds if the exchange does not exist.
pub(super) async fn delete(
    client: &Client,
    caller: &Caller,
    delete: &ExchangeDelete,
) -> Result<ExchangeDeleteOk, Exception> {
    let name = &delete.exchange;
    refuse_default(name)?;
    let described = client.describe("exchange", name);
    if name.starts_with(RESERVED_PREFIX) {
        return Err(
            Code::AccessRefused.because(format!("deletion of system {described} not allowed"))
        );
    }
    let request = api::DeleteExchangeRequest {
        name: client.stored(name).into_owned(),
        force: !delete.if_unused,
    };
    let state = caller.authorize_call(&request).await?.newest_state().await?;
    if find(client, &state, name)?.is_none() {
        return Ok(ExchangeDeleteOk {});
    }
    match caller.call(request, call()).await {
        Ok(_) | Err(Error::Metadata(Rejection::UnknownExchange(_))) => Ok(ExchangeDeleteOk {}),
        Err(Error::Metadata(Rejection::Invalid(_))) => {
            Err(Code::PreconditionFailed.because(format!("{described} in use")))
        }
        Err(error) => Err(error.into()),
    }
}

/// Serves `queue.bind`, `queue.unbind`, `exchange.bind` and `exchange.unbind`.
pub(super) async fn set_binding(
    client: &Client,
    caller: &Caller,
    method: &Method,
) -> Result<Method, Exception> {
    let (source, destination, routing_key, arguments, response): (_, _, _, _, Method) = match method
    {
        Method::QueueBind(it) => {
            (&it.exchange, &it.queue, &it.routing_key, &it.arguments, QueueBindOk {}.into())
        }
        Method::QueueUnbind(it) => {
            (&it.exchange, &it.queue, &it.routing_key, &it.arguments, QueueUnbindOk {}.into())
        }
        Method::ExchangeBind(it) => {
            (&it.source, &it.destination, &it.routing_key, &it.arguments, ExchangeBindOk {}.into())
        }
        Method::ExchangeUnbind(it) => (
            &it.source,
            &it.destination,
            &it.routing_key,
            &it.arguments,
            ExchangeUnbindOk {}.into(),
        ),
        _ => unreachable!("{} changes no binding", method.name()),
    };
    let change = BindingChange {
        source,
        destination,
        is_to_exchange: matches!(method, Method::ExchangeBind(_) | Method::ExchangeUnbind(_)),
        routing_key,
        arguments,
        is_removed: matches!(method, Method::QueueUnbind(_) | Method::ExchangeUnbind(_)),
    };
    change.apply(client, caller).await?;
    Ok(response)
}

impl BindingChange<'_> {
    async fn apply(&self, client: &Client, caller: &Caller) -> Result<(), Exception> {
        refuse_default(self.source)?;
        refuse_default(self.destination)?;
        let binding = Some(api::Binding {
            source: client.stored(self.source).into_owned(),
            destination: client.stored(self.destination).into_owned(),
            to_exchange: self.is_to_exchange,
            key: self.routing_key.to_owned(),
            arguments: self
                .arguments
                .0
                .iter()
                .map(|(name, value)| (name.clone(), comparable(value)))
                .collect(),
        });
        let request = api::BindRequest { binding: binding.clone() };
        let allowed = if self.is_removed {
            caller.authorize_call(&api::UnbindRequest { binding: binding.clone() }).await?
        } else {
            caller.authorize_call(&request).await?
        };
        let state = allowed.newest_state().await?;
        let queue =
            if self.is_to_exchange { None } else { client.find_queue(&state, self.destination)? };
        let stored = exchange::binding_of(binding.clone())?;
        if state.exchanges().has_binding(&stored) != self.is_removed {
            return Ok(());
        }

        if self.is_removed {
            let request = api::UnbindRequest { binding };
            caller.call_for_queue(queue.as_deref(), request, call()).await?;
            return Ok(());
        }
        if state.exchanges().get(&stored.source).is_none() {
            return Err(client.missing("exchange", self.source));
        }
        if self.is_to_exchange && state.exchanges().get(&stored.destination).is_none() {
            return Err(client.missing("exchange", self.destination));
        }
        if !self.is_to_exchange && queue.is_none() {
            return Err(client.missing("queue", self.destination));
        }
        caller.call_for_queue(queue.as_deref(), request, call()).await?;
        Ok(())
    }
}

/// Fails for the default exchange, which always has exactly one binding to each queue.
fn refuse_default(name: &str) -> Result<(), Exception> {
    if name.is_empty() {
        return Err(Code::AccessRefused.because("operation not permitted on the default exchange"));
    }
    Ok(())
}
