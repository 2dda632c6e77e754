//! Exchanges: creates and deletes them, binds them to queues, and publishes records through them.
//!
//! The metadata has the exchanges and their routing rules: see `engine/cluster/exchanges.rs`.
//!
//! | file | purpose |
//! |---|---|
//! | `message/` | converts between AMQP messages and records |
//! | `publish` | finds the queues for a record, and serves Publish |
//! | `publisher` | stores the copies of records, in order and without duplicates |

pub mod message;
pub mod publish;
pub mod publisher;

use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use prost::Message as _;
use quipu_engine::cluster::command::{
    Binding, CommandKind, DeleteExchange, Exchange, ExchangeKind, SetBinding,
};
use quipu_engine::cluster::{MATCH_ARGUMENT, MATCH_VALUES, Rejection, State};
use quipu_protocol::proto::v1::{self as api, ExchangeType};

use self::publish::KEY_BYTES_MAX;
use crate::access::View;
use crate::names::{DEFAULT_HOST, host_of_exchange};
use crate::page::{Page, page_size};
use crate::peer::RequestContext;
use crate::{Context, Error, Freshness, convert};

/// Maximum size of the arguments of a binding. Every node keeps them in memory.
const ARGUMENTS_BYTES_MAX: usize = 4 << 10;

/// Serves a CreateExchange request.
pub async fn create(
    context: &Context,
    request: api::CreateExchangeRequest,
    call: RequestContext,
) -> Result<api::CreateExchangeResponse, Error> {
    let mut exchange = exchange_of(request.exchange)?;
    let state = context.state(Freshness::Linearizable).await?;
    if state.level() < quipu_protocol::types::Level::SECOND {
        exchange.virtual_host.clear();
    }
    if let Some(known) = state.exchanges().get(&exchange.name) {
        known.check_same(&exchange)?;
    }
    let exists = |state: &State| {
        state.exchanges().get(&exchange.name).is_some_and(|known| {
            known.check_same(&exchange).is_ok() && !known.lacks_host_of(&exchange)
        })
    };
    if !exists(&state) {
        let create = CommandKind::CreateExchange(exchange.clone());
        context.propose_until(call.deadline, create, exists).await?;
    }
    Ok(api::CreateExchangeResponse { exchange: Some(shown(&exchange)) })
}

/// Serves a DeleteExchange request.
pub async fn delete(
    context: &Context,
    api::DeleteExchangeRequest { name, force }: api::DeleteExchangeRequest,
    call: RequestContext,
) -> Result<api::DeleteExchangeResponse, Error> {
    check_deletable(&*context.state(Freshness::Linearizable).await?, &name)?;
    let delete = CommandKind::DeleteExchange(DeleteExchange { name: name.clone(), force });
    let is_deleted = |state: &State| state.exchanges().get(&name).is_none();
    context.propose_until(call.deadline, delete, is_deleted).await?;
    Ok(api::DeleteExchangeResponse {})
}

pub(crate) fn check_deletable(state: &State, name: &str) -> Result<(), Error> {
    convert::check_name(name)?;
    if Exchange::predeclared(name).is_some() {
        return Err(Error::Precondition(format!(
            "exchange {name:?} always exists; remove its bindings instead"
        )));
    }
    if state.exchanges().get(name).is_none() {
        return Err(Rejection::UnknownExchange(name.to_owned()).into());
    }
    Ok(())
}

/// Serves a Bind request.
pub async fn bind(
    context: &Context,
    request: api::BindRequest,
    call: RequestContext,
) -> Result<api::BindResponse, Error> {
    let binding = binding_of(request.binding)?;
    let state = context.state(Freshness::Linearizable).await?;
    if !binding.is_to_exchange
        && let Some(queue) = state.groups().named(&binding.destination)
    {
        publish::inbox_of(&state, queue)?;
    }
    let changed = set_binding(context, state, SetBinding { binding, is_removed: false }, call);
    Ok(api::BindResponse { changed: changed.await? })
}

/// Removes a binding. The gate has checked the permission for exclusive queues.
pub(crate) async fn unbind(
    context: &Context,
    request: api::UnbindRequest,
    call: RequestContext,
) -> Result<api::UnbindResponse, Error> {
    let binding = binding_of(request.binding)?;
    let state = context.state(Freshness::Linearizable).await?;
    let changed = set_binding(context, state, SetBinding { binding, is_removed: true }, call);
    Ok(api::UnbindResponse { changed: changed.await? })
}

/// Proposes a command, unless the newest metadata `state` has its effect. Returns false then.
async fn set_binding(
    context: &Context,
    state: Arc<State>,
    set: SetBinding,
    call: RequestContext,
) -> Result<bool, Error> {
    let is_done = |state: &State| state.exchanges().has_binding(&set.binding) != set.is_removed;
    if is_done(&state) {
        return Ok(false);
    }
    context.propose_until(call.deadline, CommandKind::SetBinding(set.clone()), is_done).await?;
    Ok(true)
}

/// Serves a ListExchanges request: returns a page of the exchanges that the user may see, by name.
pub async fn list(
    context: &Context,
    view: &View,
    request: api::ListExchangesRequest,
) -> Result<api::ListExchangesResponse, Error> {
    context.try_catch_up().await;
    let state = context.local_state()?;
    // The token of a page is the name of its first exchange.
    let from = request.page_token.as_str().max(request.prefix.as_str());
    let later = state.defined_exchanges().named_from(from);
    let found = later.take_while(|exchange| exchange.name.starts_with(&request.prefix));
    let visible = found.filter(|exchange| view.has_topic(&exchange.name)).map(shown);
    let mut response = api::ListExchangesResponse::default();
    let (exchanges, next) = Page::beside(&response).take(visible, page_size(request.page_size));
    response.exchanges = exchanges;
    response.next_page_token = next.map_or_default(|exchange| exchange.name);
    Ok(response)
}

/// Serves a ListBindings request: returns a page of the bindings that the user may see.
pub async fn list_bindings(
    context: &Context,
    view: &View,
    request: api::ListBindingsRequest,
) -> Result<api::ListBindingsResponse, Error> {
    context.try_catch_up().await;
    let state = context.local_state()?;
    // The token of a page is its first binding. The empty token stands for the lowest binding.
    let invalid = || Error::field("page_token", "that of the previous response");
    let token = BASE64_URL_SAFE_NO_PAD.decode(&request.page_token).map_err(|_| invalid())?;
    let from = Binding::decode(&token[..]).map_err(|_| invalid())?;
    let is_wanted = |name: &String, wanted: &String| wanted.is_empty() || name == wanted;
    let found = state.defined_exchanges().bindings_from(from).filter(|binding| {
        is_wanted(&binding.source, &request.source)
            && is_wanted(&binding.destination, &request.destination)
            && (view.has_topic(&binding.source) || view.has_topic(&binding.destination))
    });
    let mut response = api::ListBindingsResponse::default();
    let (bindings, next) =
        Page::beside(&response).take(found.cloned(), page_size(request.page_size));
    response.bindings = bindings.into_iter().map(shown_binding).collect();
    if let Some(next) = next {
        response.next_page_token = BASE64_URL_SAFE_NO_PAD.encode(next.encode_to_vec());
    }
    Ok(response)
}

/// Checks and converts the exchange of a request.
pub fn exchange_of(given: Option<api::Exchange>) -> Result<Exchange, Error> {
    let given = given.ok_or_else(|| Error::field("exchange", "given"))?;
    convert::check_name(&given.name)?;
    if !given.alternate.is_empty() {
        convert::check_name(&given.alternate)?;
    }
    let host = given.virtual_host.as_str();
    if !matches!(host, "" | DEFAULT_HOST) && host_of_exchange(host, &given.name) != host {
        let expected = "/, or the part of the name before a dot";
        return Err(Error::field("exchange.virtual_host", expected));
    }
    let kind = match ExchangeType::try_from(given.r#type) {
        Ok(ExchangeType::Unspecified | ExchangeType::Direct) => ExchangeKind::Direct,
        Ok(ExchangeType::Fanout) => ExchangeKind::Fanout,
        Ok(ExchangeType::Topic) => ExchangeKind::Topic,
        Ok(ExchangeType::Headers) => ExchangeKind::Headers,
        Err(_) => return Err(Error::field("exchange.type", "0 to 4")),
    };
    Ok(Exchange {
        name: given.name,
        kind: kind.into(),
        alternate: given.alternate,
        is_delayed: given.delayed,
        is_internal: given.internal,
        is_auto_deleted: given.auto_delete,
        is_transient: given.transient,
        virtual_host: given.virtual_host,
    })
}

/// Checks and converts the binding of a request.
pub fn binding_of(given: Option<api::Binding>) -> Result<Binding, Error> {
    let given = given.ok_or_else(|| Error::field("binding", "given"))?;
    convert::check_name(&given.source)?;
    convert::check_name(&given.destination)?;
    if given.key.len() > KEY_BYTES_MAX {
        return Err(Error::field("binding.key", format!("at most {KEY_BYTES_MAX} bytes")));
    }
    let bytes: usize = given.arguments.iter().map(|(name, value)| name.len() + value.len()).sum();
    if bytes > ARGUMENTS_BYTES_MAX {
        let expected = format!("at most {ARGUMENTS_BYTES_MAX} bytes");
        return Err(Error::field("binding.arguments", expected));
    }
    if given.arguments.get(MATCH_ARGUMENT).is_some_and(|rule| !MATCH_VALUES.contains(&&**rule)) {
        return Err(Error::field(MATCH_ARGUMENT, format!("one of {}", MATCH_VALUES.join(", "))));
    }
    Ok(Binding {
        source: given.source,
        key: given.key,
        destination: given.destination,
        is_to_exchange: given.to_exchange,
        arguments: given.arguments.into_iter().collect(),
    })
}

/// Converts an exchange for clients.
pub fn shown(exchange: &Exchange) -> api::Exchange {
    let kind = match exchange.kind() {
        ExchangeKind::Direct => ExchangeType::Direct,
        ExchangeKind::Fanout => ExchangeType::Fanout,
        ExchangeKind::Topic => ExchangeType::Topic,
        ExchangeKind::Headers => ExchangeType::Headers,
    };
    api::Exchange {
        name: exchange.name.clone(),
        r#type: kind.into(),
        alternate: exchange.alternate.clone(),
        delayed: exchange.is_delayed,
        internal: exchange.is_internal,
        auto_delete: exchange.is_auto_deleted,
        transient: exchange.is_transient,
        virtual_host: exchange.virtual_host.clone(),
    }
}

fn shown_binding(binding: Binding) -> api::Binding {
    api::Binding {
        source: binding.source,
        destination: binding.destination,
        to_exchange: binding.is_to_exchange,
        key: binding.key,
        arguments: binding.arguments.into_iter().collect(),
    }
}
