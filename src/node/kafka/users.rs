//! DescribeClientQuotas and DescribeUserScramCredentials: the quotas and logins of users as Kafka's tools show them.

use quipu_engine::cluster::command::User;
use quipu_protocol::tls::Scram;

use super::client::Client;
use super::error::RESOURCE_NOT_FOUND;
use super::messages::describe::{
    DescribeClientQuotasRequest, DescribeClientQuotasResponse, DescribeUserScramCredentialsRequest,
    DescribeUserScramCredentialsResponse, QuotaEntity, QuotaEntry, QuotaFilter, QuotaValue,
    ScramCredential, ScramCredentials,
};
use super::remove_repeated;

/// The only kind of entity with quotas. Kafka also has quotas for client ids and IP addresses.
const USER: &str = "user";
/// Types of filters. A third type selects the default quota, which Quipu does not have.
const EXACT: i8 = 0;
const ANY_NAME: i8 = 2;
/// The numbers of SCRAM-SHA-256 and SCRAM-SHA-512.
const MECHANISMS: [i8; 2] = [1, 2];

/// Serves a DescribeClientQuotas request. Kafka has no names for the limits of connections and calls of a user.
pub(super) async fn describe_quotas(
    client: Client,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let context = &client.server.context;
    context.refresh().await;
    let view = client.view();
    let selects = |filter: &QuotaFilter, user: &User| {
        let is_named = filter.match_type == EXACT && filter.r#match.as_ref() == Some(&user.name);
        filter.entity_type == USER && (is_named || filter.match_type == ANY_NAME)
    };
    let entry = |user: &User| {
        let quota = user.quota?;
        let rates = [
            ("producer_byte_rate", quota.write_bytes_per_second),
            ("consumer_byte_rate", quota.read_bytes_per_second),
        ];
        let values = rates.into_iter().filter(|(_, rate)| *rate > 0);
        let values: Vec<_> = values
            .map(|(key, rate)| QuotaValue { key: key.to_owned(), value: rate as f64 })
            .collect();
        let entity = vec![QuotaEntity {
            entity_type: USER.to_owned(),
            entity_name: Some(user.name.clone()),
        }];
        (!values.is_empty()).then_some(QuotaEntry { entity, values })
    };
    // A strict filter excludes the kinds of entities that it does not name.
    let has_users = !(request.strict && request.components.is_empty());
    let is_selected = |user: &&User| {
        has_users
            && view.has_user(&user.name)
            && request.components.iter().all(|filter| selects(filter, user))
    };
    let entries = context.node().state().users().filter(is_selected).filter_map(entry).collect();
    DescribeClientQuotasResponse { entries: Some(entries), ..Default::default() }
}

/// Serves a DescribeUserScramCredentials request.
pub(super) async fn describe_scram(
    client: Client,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let context = &client.server.context;
    context.refresh().await;
    let state = context.node().state();
    let view = client.view();
    let has_keys = |user: &User| {
        view.has_user(&user.name) && user.tokens.iter().any(|token| !token.scram_sha256.is_empty())
    };
    let mut names: Vec<_> = request.users.into_iter().flatten().map(|user| user.name).collect();
    remove_repeated(&mut names, String::clone);
    if names.is_empty() {
        names = state.users().filter(|user| has_keys(user)).map(|user| user.name.clone()).collect();
    }
    let credential =
        |mechanism| ScramCredential { mechanism, iterations: Scram::ITERATIONS.get() as i32 };
    let result = |user: String| {
        if state.user(&user).is_some_and(has_keys) {
            ScramCredentials {
                user,
                credential_infos: MECHANISMS.map(credential).into(),
                ..Default::default()
            }
        } else {
            ScramCredentials { user, error_code: RESOURCE_NOT_FOUND, ..Default::default() }
        }
    };
    DescribeUserScramCredentialsResponse {
        results: names.into_iter().map(result).collect(),
        ..Default::default()
    }
}
