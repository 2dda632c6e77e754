//! The quotas and the SCRAM credentials of users, as Kafka's tools show and change them.

use std::collections::BTreeMap;

use quipu_api::access::user::changed_quota;
use quipu_engine::cluster::command::{User, UserToken};
use quipu_protocol::proto::v1::{AlterUserRequest, NewToken, Quota};
use quipu_protocol::tls::{Scram, TokenHash, token_id};
use quipu_protocol::types::now_ms;
use uuid::Uuid;

use super::acls::{check_admin, edit_user};
use super::client::Client;
use super::error::{
    INVALID_REQUEST, RESOURCE_NOT_FOUND, Refusal, UNACCEPTABLE_CREDENTIAL,
    UNSUPPORTED_SASL_MECHANISM,
};
use super::messages::acls::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, AlterUserScramCredentialsRequest,
    AlterUserScramCredentialsResponse, QuotaChanges, QuotaResult, ScramResult, ScramUpsertion,
};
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
const MECHANISMS: [(i8, Scram); 2] = [(1, Scram::Sha256), (2, Scram::Sha512)];
/// Kafka's limit for the iteration count of a password.
const ITERATIONS_MAX: u32 = 16_384;
const SALT_BYTES_MAX: usize = 256;
const WRITE_RATE: &str = "producer_byte_rate";
const READ_RATE: &str = "consumer_byte_rate";

/// The changes of one user in an AlterUserScramCredentials request.
#[derive(Default)]
struct PasswordChanges<'a> {
    /// Kafka's numbers of the mechanisms whose passwords are deleted.
    deleted: Vec<i8>,
    set: Vec<&'a ScramUpsertion>,
}

/// Serves a DescribeClientQuotas request. Kafka has no names for the limits of connections and
/// calls of a user.
pub(super) async fn describe_quotas(
    client: Client,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let gate = &client.server.gate;
    gate.try_catch_up().await;
    let view = client.caller.view();
    let mut entries = Vec::new();
    if request.strict && request.components.is_empty() {
        // A strict filter excludes the kinds of entities that it does not name, so also users.
        return DescribeClientQuotasResponse { entries: Some(entries), ..Default::default() };
    }

    for user in view.users() {
        if !request.components.iter().all(|filter| selects(filter, user)) {
            continue;
        }
        let Some(quota) = user.quota else { continue };
        let mut values = Vec::new();
        for (key, rate) in
            [(WRITE_RATE, quota.write_bytes_per_second), (READ_RATE, quota.read_bytes_per_second)]
        {
            // A rate of 0 means no limit.
            if rate > 0 {
                values.push(QuotaValue { key: key.to_owned(), value: rate as f64 });
            }
        }
        if values.is_empty() {
            continue;
        }
        let entity =
            QuotaEntity { entity_type: USER.to_owned(), entity_name: Some(user.name.clone()) };
        entries.push(QuotaEntry { entity: vec![entity], values });
    }
    DescribeClientQuotasResponse { entries: Some(entries), ..Default::default() }
}

/// Returns true if a filter of a DescribeClientQuotas request selects a user.
fn selects(filter: &QuotaFilter, user: &User) -> bool {
    if filter.entity_type != USER {
        return false;
    }
    match filter.match_type {
        EXACT => filter.r#match.as_ref() == Some(&user.name),
        ANY_NAME => true,
        _ => false,
    }
}

/// Serves a DescribeUserScramCredentials request.
pub(super) async fn describe_scram(
    client: Client,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let gate = &client.server.gate;
    gate.try_catch_up().await;

    let view = client.caller.view();
    let mut names: Vec<_> = request.users.into_iter().flatten().map(|user| user.name).collect();
    remove_repeated(&mut names, String::clone);
    if names.is_empty() {
        // A request without names asks for all users with credentials.
        for user in view.users() {
            if !credentials_of(user).is_empty() {
                names.push(user.name.clone());
            }
        }
    }
    let mut results = Vec::with_capacity(names.len());
    for user in names {
        // A user that the client may not see looks like a user that does not exist.
        let credential_infos = view.user(&user).map_or_default(credentials_of);
        results.push(if credential_infos.is_empty() {
            ScramCredentials { user, error_code: RESOURCE_NOT_FOUND, ..Default::default() }
        } else {
            ScramCredentials { user, credential_infos, ..Default::default() }
        });
    }
    DescribeUserScramCredentialsResponse { results, ..Default::default() }
}

/// Returns the SCRAM mechanisms for which a user has a token or a password.
fn credentials_of(user: &User) -> Vec<ScramCredential> {
    let mut credentials = Vec::new();
    for (mechanism, scram) in MECHANISMS {
        if user.tokens.iter().any(|token| !token.scram_keys(scram).is_empty()) {
            let iterations = user
                .password(scram)
                .map_or(Scram::ITERATIONS.get(), |password| password.password_iterations);
            credentials.push(ScramCredential { mechanism, iterations: iterations as i32 });
        }
    }
    credentials
}

/// Serves an AlterClientQuotas request.
pub(super) async fn alter_quotas(
    client: Client,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let mut entries = Vec::new();
    for changes in request.entries {
        let (error_code, error_message) =
            Refusal::fields(&alter_quota(&client, &changes, request.validate_only).await);
        entries.push(QuotaResult { error_code, error_message, entity: changes.entity });
    }
    AlterClientQuotasResponse { throttle_time_ms: 0, entries }
}

/// Sets or removes the limits on the write rate and the read rate of one user. The user's other
/// limits stay as they are. With `validate_only`, only checks the values.
async fn alter_quota(
    client: &Client,
    changes: &QuotaChanges,
    validate_only: bool,
) -> Result<(), Refusal> {
    let admin = check_admin(client).await?;
    let name = match &changes.entity[..] {
        [QuotaEntity { entity_type, entity_name: Some(name) }] if entity_type == USER => {
            name.clone()
        }
        _ => {
            return Err(Refusal::new(
                INVALID_REQUEST,
                "a quota belongs to one user: Quipu has none for client ids or addresses, and no \
                 default",
            ));
        }
    };
    let mut quota = Quota::default();
    for change in &changes.ops {
        if !change.remove && (change.value.is_nan() || change.value < 1.0) {
            return Err(Refusal::new(INVALID_REQUEST, "a rate must be positive"));
        }
        // A rate of 0 means no limit. A field that stays `None` is not changed.
        let rate = Some(if change.remove { 0 } else { change.value as u64 });
        match change.key.as_str() {
            WRITE_RATE => quota.write_bytes_per_second = rate,
            READ_RATE => quota.read_bytes_per_second = rate,
            // No user has another quota of Kafka, so there is nothing to remove.
            _ if change.remove => {}
            _ => {
                return Err(Refusal::new(
                    INVALID_REQUEST,
                    format!(
                        "a quota must be {WRITE_RATE} or {READ_RATE}; `quipu user quota` has more"
                    ),
                ));
            }
        }
    }
    let quota = Some(quota);
    if validate_only {
        // The change is applied to an empty quota, only to check the values.
        return changed_quota(None, quota).map(drop).map_err(|error| client.refusal(&error));
    }
    let change = |user: &mut User| {
        user.quota = changed_quota(user.quota, quota)?;
        Ok(())
    };
    // `change` makes the change. The request is what the audit log shows.
    edit_user(client, &admin, AlterUserRequest { name, quota, ..Default::default() }, change).await
}

/// Serves an AlterUserScramCredentials request. All changes of one user succeed or fail together.
pub(super) async fn alter_scram(
    client: Client,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let mut by_user: BTreeMap<&str, PasswordChanges<'_>> = BTreeMap::new();
    for deletion in &request.deletions {
        by_user.entry(&deletion.name).or_default().deleted.push(deletion.mechanism);
    }
    for upsertion in &request.upsertions {
        by_user.entry(&upsertion.name).or_default().set.push(upsertion);
    }
    let mut results = Vec::new();
    for (user, PasswordChanges { deleted, set }) in by_user {
        let (error_code, error_message) =
            Refusal::fields(&alter_passwords(&client, user, &deleted, &set).await);
        results.push(ScramResult { user: user.to_owned(), error_code, error_message });
    }
    AlterUserScramCredentialsResponse { throttle_time_ms: 0, results }
}

/// Deletes and sets the SCRAM passwords of one user, in one change of the metadata.
async fn alter_passwords(
    client: &Client,
    name: &str,
    deleted: &[i8],
    set: &[&ScramUpsertion],
) -> Result<(), Refusal> {
    let admin = check_admin(client).await?;
    let state = admin.newest_state().await.map_err(|error| client.refusal(&error))?;
    let mut logged = AlterUserRequest { name: name.to_owned(), ..Default::default() };
    let mut changes = Vec::new();
    for mechanism in deleted {
        let scram = scram_of(*mechanism)?;
        let Some(password) = state.user(name).and_then(|user| user.password(scram)) else {
            return Err(Refusal::new(
                RESOURCE_NOT_FOUND,
                "the user has no such password; for a token, see `quipu user revoke --token-id`",
            ));
        };
        logged.revoke_tokens.push(token_id(&password.hash));
        changes.push((scram, None));
    }
    for upsertion in set {
        let scram = scram_of(upsertion.mechanism)?;
        logged.add_tokens.push(NewToken::default());
        changes.push((scram, Some(password_of(scram, upsertion)?)));
    }
    let change = |user: &mut User| {
        for (scram, password) in &changes {
            // A user has at most one password for each mechanism.
            if let Some(former) = user.password(*scram).cloned() {
                user.tokens.retain(|token| *token != former);
            }
            if let Some(password) = password {
                user.tokens.push(password.clone());
            }
        }
        Ok(())
    };
    edit_user(client, &admin, logged, change).await
}

fn scram_of(mechanism: i8) -> Result<Scram, Refusal> {
    for (number, scram) in MECHANISMS {
        if number == mechanism {
            return Ok(scram);
        }
    }
    Err(Refusal::new(
        UNSUPPORTED_SASL_MECHANISM,
        "the mechanism must be SCRAM-SHA-256 or SCRAM-SHA-512",
    ))
}

/// Checks a salted password from a client, and converts it to a token that has only SCRAM keys.
fn password_of(scram: Scram, upsertion: &ScramUpsertion) -> Result<UserToken, Refusal> {
    let iterations = u32::try_from(upsertion.iterations).unwrap_or(0);
    if !(Scram::ITERATIONS.get()..=ITERATIONS_MAX).contains(&iterations) {
        return Err(Refusal::new(
            UNACCEPTABLE_CREDENTIAL,
            format!("the iterations must be {} to {ITERATIONS_MAX}", Scram::ITERATIONS),
        ));
    }
    // The salted password is one hash. The stored keys are two: StoredKey and ServerKey.
    if !(1..=SALT_BYTES_MAX).contains(&upsertion.salt.len())
        || 2 * upsertion.salted_password.len() != scram.key_bytes()
    {
        return Err(Refusal::new(
            UNACCEPTABLE_CREDENTIAL,
            "the salt or the salted password has a wrong length",
        ));
    }
    let keys = scram.keys_of_salted(&upsertion.salted_password);
    let (scram_sha256, scram_sha512) =
        if scram == Scram::Sha256 { (keys, Vec::new()) } else { (Vec::new(), keys) };
    Ok(UserToken {
        // No client has the text with this hash, so the password works only with SCRAM.
        hash: TokenHash::of(&Uuid::new_v4().to_string()).bytes().to_vec(),
        created_ms: now_ms(),
        expires_ms: 0,
        scram_sha256,
        scram_sha512,
        password_salt: upsertion.salt.to_vec(),
        password_iterations: iterations,
    })
}
