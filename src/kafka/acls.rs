//! DescribeAcls, CreateAcls and DeleteAcls: the permissions of users as Kafka's tools know them.
//!
//! [`permissions_of`] translates an ACL. Several ACLs can become the same permission, so a
//! permission remembers its ACL. A tool such as Terraform then finds exactly the ACLs that it has
//! created. [`resource_of`] shows all other permissions.

use quipu_api::Error;
use quipu_api::access::user;
use quipu_api::gate::{Authorized, to};
use quipu_engine::cluster::command::{Grant, KafkaAcl, User};
use quipu_engine::group::subscription;
use quipu_protocol::proto::access::{Need, Object, Permission};
use quipu_protocol::proto::v1::{self as api, AlterUserRequest};

use super::call;
use super::client::Client;
use super::error::{
    CLUSTER_AUTHORIZATION_FAILED, INVALID_REQUEST, NONE, Refusal, SECURITY_DISABLED,
};
use super::messages::acls::{
    Acl, AclCreation, AclFilter, AclResource, CreateAclsRequest, CreateAclsResponse,
    CreateAclsResult, DeleteAclsRequest, DeleteAclsResponse, DeleteAclsResult, DeletedAcl,
    DescribeAclsRequest, DescribeAclsResponse,
};

const TOPIC: i8 = KafkaAcl::TOPIC;
const GROUP: i8 = KafkaAcl::GROUP;
const CLUSTER: i8 = KafkaAcl::CLUSTER;
const TRANSACTIONAL_ID: i8 = KafkaAcl::TRANSACTIONAL_ID;
/// The name of the only cluster.
const CLUSTER_NAME: &str = "kafka-cluster";

/// Types of names.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

/// Operations on resources.
const ALL: i8 = KafkaAcl::ALL;
const READ: i8 = 3;
const WRITE: i8 = 4;
const CREATE: i8 = KafkaAcl::CREATE;
const DELETE: i8 = KafkaAcl::DELETE;
const ALTER: i8 = 7;
const DESCRIBE: i8 = 8;
const CLUSTER_ACTION: i8 = 9;
const DESCRIBE_CONFIGS: i8 = 10;
const ALTER_CONFIGS: i8 = 11;
const IDEMPOTENT_WRITE: i8 = 12;

const ALLOW: i8 = 3;
/// The number in a filter that stands for all values.
const ANY: i8 = 1;
const ANY_HOST: &str = "*";
const USER_PREFIX: &str = "User:";
const TIMEOUT_MS: i32 = 10_000;

/// Returns the permissions for an operation on a type of resource. Empty if Quipu has none.
fn permissions_of(resource_type: i8, operation: i8) -> &'static [Permission] {
    match (resource_type, operation) {
        (TOPIC, ALL) => &[Permission::Read, Permission::Write, Permission::Manage],
        (TOPIC, READ) => &[Permission::Read],
        (TOPIC, WRITE) => &[Permission::Write],
        (TOPIC | CLUSTER, CREATE) => &[Permission::Create],
        (TOPIC, DELETE | ALTER | ALTER_CONFIGS) => &[Permission::Manage],
        (GROUP, ALL | READ | DELETE | ALTER_CONFIGS) => &[Permission::Group],
        (TRANSACTIONAL_ID, ALL | WRITE) => &[Permission::TransactionalId],
        (CLUSTER, ALL | ALTER) => &[Permission::Admin],
        (CLUSTER, DESCRIBE | DESCRIBE_CONFIGS) => &[Permission::Monitor],
        // Every user may write idempotently. For IDEMPOTENT_WRITE, the permission only stores the
        // ACL, so that tools find it again.
        (TOPIC | GROUP, DESCRIBE | DESCRIBE_CONFIGS)
        | (TRANSACTIONAL_ID, DESCRIBE)
        | (CLUSTER, IDEMPOTENT_WRITE) => &[Permission::Describe],
        _ => &[],
    }
}

/// Fails on a node without users.
fn check_users(client: &Client) -> Result<(), Refusal> {
    if client.server.gate.access().is_none() {
        return Err(Refusal::new(SECURITY_DISABLED, "without tls.dir, the cluster has no users"));
    }
    Ok(())
}

/// Fails unless the client may change users.
pub(super) async fn check_admin(client: &Client) -> Result<Authorized<to::ChangeUsers>, Refusal> {
    check_users(client)?;
    if client.caller.user().is_none() {
        return Err(Refusal::new(
            CLUSTER_AUTHORIZATION_FAILED,
            "only an administrator who has logged in may change users",
        ));
    }
    client.caller.authorize_user_changes().await.map_err(|error| client.refusal(&error))
}

/// Changes a user. The audit log shows `logged` as the request.
pub(super) async fn edit_user(
    client: &Client,
    admin: &Authorized<to::ChangeUsers>,
    logged: AlterUserRequest,
    edit: impl Fn(&mut User) -> Result<(), Error>,
) -> Result<(), Refusal> {
    admin.edit(&logged, call(TIMEOUT_MS), edit).await.map_err(|error| client.refusal(&error))
}

/// Serves a DescribeAcls request. As with gRPC, most users see only themselves.
pub(super) async fn describe(client: Client, filter: DescribeAclsRequest) -> DescribeAclsResponse {
    let checked = check_users(&client);
    let (error_code, error_message) = Refusal::fields(&checked);
    let mut response =
        DescribeAclsResponse { error_code, error_message, ..DescribeAclsResponse::default() };
    let gate = &client.server.gate;
    gate.try_catch_up().await;

    let view = client.caller.view();
    if checked.is_err() {
        return response;
    }
    for user in view.users() {
        let first_of_user = response.resources.len();
        for grant in &user.grants {
            let mut resource = resource_of(user, grant);
            resource.acls.retain(|acl| is_wanted(&filter, acl));
            if !is_named(&filter, &resource) || resource.acls.is_empty() {
                continue;
            }
            // An ACL like `ALL` creates several permissions, but must be listed only once.
            if !response.resources[first_of_user..].contains(&resource) {
                response.resources.push(resource);
            }
        }
    }
    response
}

/// Translates a permission of a user to a resource with ACLs: the ACL that has created the
/// permission, or otherwise the ACLs that allow the same operations.
fn resource_of(user: &User, grant: &Grant) -> AclResource {
    let (resource_type, operations) = match (whole_acl(user, grant), grant.permission()) {
        (Some(acl), _) => (acl.resource_type as i8, vec![acl.operation as i8]),
        (None, Permission::Read) => (TOPIC, vec![READ]),
        (None, Permission::Write) => (TOPIC, vec![WRITE]),
        (None, Permission::Manage) => (TOPIC, vec![CREATE, DELETE, ALTER, ALTER_CONFIGS]),
        (None, Permission::Describe) => (TOPIC, vec![DESCRIBE]),
        (None, Permission::Create) => (TOPIC, vec![CREATE]),
        (None, Permission::Group) => (GROUP, vec![READ, DELETE]),
        (None, Permission::TransactionalId) => (TRANSACTIONAL_ID, vec![WRITE]),
        (None, Permission::Monitor) => (CLUSTER, vec![DESCRIBE]),
        (None, Permission::Admin | Permission::Unspecified) => (CLUSTER, vec![ALL]),
    };
    let name = if resource_type == CLUSTER { CLUSTER_NAME } else { &grant.name };
    // Kafka's patterns have a star at the end only. Another one is shown as it is.
    let (resource_name, pattern_type) = match name.strip_suffix('*') {
        Some(prefix) if !prefix.is_empty() && !prefix.contains('*') => (prefix, PREFIXED),
        _ => (name, LITERAL),
    };
    let acl = |operation| Acl {
        principal: format!("{USER_PREFIX}{}", user.name),
        host: ANY_HOST.to_owned(),
        operation,
        permission_type: ALLOW,
    };
    AclResource {
        resource_type,
        resource_name: resource_name.to_owned(),
        pattern_type,
        acls: operations.into_iter().map(acl).collect(),
    }
}

/// Returns the ACL that has created a permission, unless the user has lost a part of that ACL. For
/// example, `quipu user revoke --write` leaves only two of the three permissions of `ALL`.
fn whole_acl(user: &User, grant: &Grant) -> Option<KafkaAcl> {
    let acl = grant.acl?;
    for permission in permissions_of(acl.resource_type as i8, acl.operation as i8) {
        let part = Grant { permission: (*permission).into(), ..grant.clone() };
        if !user.grants.contains(&part) {
            return None;
        }
    }
    Some(acl)
}

/// Returns true if a filter selects a resource.
fn is_named(filter: &AclFilter, resource: &AclResource) -> bool {
    let AclResource { resource_type, resource_name, pattern_type, .. } = resource;
    if ![ANY, *resource_type].contains(&filter.resource_type) {
        return false;
    }
    if ![ANY, MATCH, *pattern_type].contains(&filter.pattern_type) {
        return false;
    }
    // A filter without a name selects all names.
    let Some(wanted) = &filter.resource_name else { return true };
    if wanted == resource_name {
        return true;
    }
    if filter.pattern_type != MATCH {
        return false;
    }
    // MATCH also selects the prefixes and wildcards that apply to the wanted name.
    match *pattern_type {
        PREFIXED => wanted.starts_with(resource_name.as_str()),
        _ => subscription::matches(resource_name, wanted),
    }
}

/// Returns true if a filter selects an operation of a user.
fn is_wanted(filter: &AclFilter, acl: &Acl) -> bool {
    if filter.principal.as_ref().is_some_and(|principal| *principal != acl.principal) {
        return false;
    }
    if filter.host.as_ref().is_some_and(|host| *host != acl.host) {
        return false;
    }
    [ANY, acl.operation].contains(&filter.operation)
        && [ANY, acl.permission_type].contains(&filter.permission_type)
}

/// Serves a CreateAcls request.
pub(super) async fn create(client: Client, request: CreateAclsRequest) -> CreateAclsResponse {
    let mut results = Vec::new();
    for creation in &request.creations {
        let (error_code, error_message) = Refusal::fields(&create_one(&client, creation).await);
        results.push(CreateAclsResult { error_code, error_message });
    }
    CreateAclsResponse { results, ..CreateAclsResponse::default() }
}

/// Adds the permissions that an ACL stands for to its user. Changes nothing if the user has them
/// from the same ACL already.
async fn create_one(client: &Client, creation: &AclCreation) -> Result<(), Refusal> {
    let admin = check_admin(client).await?;
    let (name, grant) = translate(creation).map_err(|text| Refusal::new(INVALID_REQUEST, text))?;
    // Each permission remembers its ACL, so that DescribeAcls can show the ACL as it was created.
    let acl = Some(KafkaAcl {
        resource_type: creation.resource_type.into(),
        operation: creation.operation.into(),
    });
    let grants = user::grants(grant.clone()).map_err(|error| client.refusal(&error))?;
    for granted in &grants {
        // Only an ACL for the cluster may make an administrator.
        assert!(
            granted.permission() != Permission::Admin || creation.resource_type == CLUSTER,
            "an ACL for the resource type {} grants the permission {:?}",
            creation.resource_type,
            granted.permission()
        );
    }
    let add = |user: &mut User| {
        for grant in &grants {
            let grant = Grant { acl, ..grant.clone() };
            if !user.grants.contains(&grant) {
                user.grants.push(grant);
            }
        }
        Ok(())
    };
    // `add` makes the change. The request is what the audit log shows.
    edit_user(client, &admin, AlterUserRequest { name, grant, ..Default::default() }, add).await
}

/// Returns the user and the permissions of an ACL, or the reason why Quipu has no such ACL.
fn translate(acl: &AclCreation) -> Result<(String, Vec<api::Grant>), &'static str> {
    if acl.permission_type != ALLOW {
        return Err("Quipu has no ACLs that deny: allow only what the user needs");
    }
    if acl.host != ANY_HOST {
        return Err("Quipu has no ACLs for a host: use *");
    }
    let user = match acl.principal.strip_prefix(USER_PREFIX) {
        None | Some("*") => return Err("the principal must be one user, like User:shop"),
        Some(user) => user,
    };
    let permissions = permissions_of(acl.resource_type, acl.operation);
    if permissions.is_empty() {
        return Err("Quipu has no permission for this operation on this type of resource");
    }
    let name = &acl.resource_name;
    let pattern = if acl.resource_type == CLUSTER {
        if acl.pattern_type != LITERAL || name != CLUSTER_NAME {
            return Err("the cluster has the literal name kafka-cluster");
        }
        "*".to_owned()
    } else if acl.pattern_type == LITERAL && name == "*" {
        name.clone()
    } else {
        // For Kafka, any other star is an ordinary character. For Quipu it would be a wildcard,
        // and would grant more than the ACL says.
        if name.is_empty() || name.contains('*') {
            return Err("a name must not be empty, and can have a * only as the literal name *");
        }
        match acl.pattern_type {
            LITERAL => name.clone(),
            PREFIXED => format!("{name}*"),
            _ => return Err("the type of a name must be literal or prefixed"),
        }
    };
    let grants = permissions.iter().map(|permission| {
        let has_name = !matches!(permission, Permission::Admin | Permission::Monitor);
        api::Grant {
            permission: (*permission).into(),
            name: if has_name { pattern.clone() } else { String::new() },
        }
    });
    Ok((user.to_owned(), grants.collect()))
}

/// Serves a DeleteAcls request.
pub(super) async fn delete(client: Client, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let mut filter_results = Vec::new();
    for filter in &request.filters {
        let mut matching_acls = Vec::new();
        let (error_code, error_message) =
            Refusal::fields(&delete_selected(&client, filter, &mut matching_acls).await);
        filter_results.push(DeleteAclsResult { error_code, error_message, matching_acls });
    }
    DeleteAclsResponse { filter_results, ..DeleteAclsResponse::default() }
}

/// Revokes each permission of which a filter selects an ACL, and adds all ACLs of that permission
/// to `deleted`.
async fn delete_selected(
    client: &Client,
    filter: &AclFilter,
    deleted: &mut Vec<DeletedAcl>,
) -> Result<(), Refusal> {
    let admin = check_admin(client).await?;
    let state = admin.newest_state().await.map_err(|error| client.refusal(&error))?;
    for user in state.users() {
        let mut selected = Vec::new();
        let mut resources = Vec::new();
        for grant in &user.grants {
            let resource = resource_of(user, grant);
            if !is_named(filter, &resource) {
                continue;
            }
            if !resource.acls.iter().any(|acl| is_wanted(filter, acl)) {
                continue;
            }
            selected.push(grant.clone());
            // An ACL like `ALL` creates several permissions, but must be listed only once.
            if !resources.contains(&resource) {
                resources.push(resource);
            }
        }
        if selected.is_empty() {
            continue;
        }
        let revoke = selected
            .iter()
            .map(|grant| api::Grant { permission: grant.permission, name: grant.name.clone() })
            .collect();
        let remove = |user: &mut User| {
            user.grants.retain(|grant| !selected.contains(grant));
            Ok(())
        };
        edit_user(
            client,
            &admin,
            AlterUserRequest { name: user.name.clone(), revoke, ..Default::default() },
            remove,
        )
        .await?;
        for AclResource { resource_type, resource_name, pattern_type, acls } in resources {
            for Acl { principal, host, operation, permission_type } in acls {
                deleted.push(DeletedAcl {
                    error_code: NONE,
                    error_message: None,
                    resource_type,
                    resource_name: resource_name.clone(),
                    pattern_type,
                    principal,
                    host,
                    operation,
                    permission_type,
                });
            }
        }
    }
    Ok(())
}

/// Returns the field `authorized_operations` for a topic that the client may describe.
pub(super) fn topic_operations(client: &Client, name: &str) -> i32 {
    let may_manage = |object| client.caller.may(&Need::new(Permission::Manage, object, name));
    bits(true, &[DESCRIBE, DESCRIBE_CONFIGS])
        | bits(client.caller.has(Permission::Read, name), &[READ])
        | bits(client.caller.has(Permission::Write, name), &[WRITE])
        | bits(may_manage(Object::NewTopic), &[CREATE])
        | bits(may_manage(Object::Deleted), &[DELETE])
        | bits(may_manage(Object::Name), &[ALTER, ALTER_CONFIGS])
}

/// Returns the field `authorized_operations` for a group that the client may describe.
pub(super) fn group_operations(client: &Client, name: &str) -> i32 {
    bits(true, &[DESCRIBE, DESCRIBE_CONFIGS])
        | bits(client.caller.has(Permission::Group, name), &[READ, ALTER_CONFIGS])
        | bits(client.caller.may(&Need::new(Permission::Group, Object::Deleted, name)), &[DELETE])
}

/// Returns the field `authorized_operations` for the cluster.
pub(super) fn cluster_operations(client: &Client) -> i32 {
    // `Monitor` and `Admin` apply to the whole cluster, so the name is empty.
    bits(true, &[IDEMPOTENT_WRITE])
        | bits(client.caller.has(Permission::Monitor, ""), &[DESCRIBE, DESCRIBE_CONFIGS])
        | bits(
            client.caller.has(Permission::Admin, ""),
            &[CREATE, ALTER, CLUSTER_ACTION, ALTER_CONFIGS],
        )
}

/// Returns a mask with bit `n` set for each operation `n`, or 0 if the operations are not allowed.
fn bits(is_allowed: bool, operations: &[i8]) -> i32 {
    if is_allowed { operations.iter().map(|operation| 1 << operation).sum() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permission_is_shown_as_what_kafka_calls_it() {
        let shown = |permission: Permission, name: &str| {
            let grant = Grant { permission: permission.into(), name: name.to_owned(), acl: None };
            let user = User { name: "shop".to_owned(), ..User::default() };
            let shown = resource_of(&user, &grant);
            assert!(shown.acls.iter().all(|acl| acl.principal == "User:shop"));
            let operations: Vec<_> = shown.acls.iter().map(|acl| acl.operation).collect();
            (shown.resource_type, shown.resource_name, shown.pattern_type, operations)
        };
        let expected = |kind, name: &str, pattern, operations: &[i8]| {
            (kind, name.to_owned(), pattern, operations.to_vec())
        };
        assert_eq!(shown(Permission::Read, "orders"), expected(2, "orders", 3, &[3]));
        assert_eq!(shown(Permission::Write, "orders*"), expected(2, "orders", 4, &[4]));
        assert_eq!(shown(Permission::Manage, "*"), expected(2, "*", 3, &[5, 6, 7, 11]));
        assert_eq!(shown(Permission::Group, "a*b*"), expected(3, "a*b*", 3, &[3, 6]));
        assert_eq!(shown(Permission::Admin, ""), expected(4, "kafka-cluster", 3, &[2]));
    }

    #[test]
    fn a_filter_selects_names_and_the_patterns_that_match_them() {
        let resource = |name: &str, pattern_type| AclResource {
            resource_type: TOPIC,
            resource_name: name.to_owned(),
            pattern_type,
            acls: vec![],
        };
        let all = [resource("orders", LITERAL), resource("ord", PREFIXED), resource("*", LITERAL)];
        let found = |pattern_type, name: Option<&str>| {
            let resource_name = name.map(str::to_owned);
            let filter = AclFilter { resource_name, pattern_type, ..AclFilter::default() };
            all.iter().map(|resource| is_named(&filter, resource)).collect::<Vec<_>>()
        };
        assert_eq!(found(ANY, None), [true, true, true]);
        assert_eq!(found(LITERAL, Some("orders")), [true, false, false]);
        assert_eq!(found(PREFIXED, Some("ord")), [false, true, false]);
        assert_eq!(found(MATCH, Some("orders")), [true, true, true]);
        assert_eq!(found(MATCH, Some("refunds")), [false, false, true]);
    }

    #[test]
    fn an_acl_that_would_mean_something_else_is_refused() {
        let valid = AclCreation {
            resource_type: TOPIC,
            resource_name: "orders".to_owned(),
            pattern_type: PREFIXED,
            principal: "User:shop".to_owned(),
            host: "*".to_owned(),
            operation: READ,
            permission_type: ALLOW,
        };
        assert_eq!(translate(&valid).unwrap().1[0].name, "orders*");
        for invalid in [
            AclCreation { permission_type: 2, ..valid.clone() },
            AclCreation { host: "10.0.0.1".to_owned(), ..valid.clone() },
            AclCreation { principal: "User:*".to_owned(), ..valid.clone() },
            AclCreation { principal: "Group:shop".to_owned(), ..valid.clone() },
            AclCreation {
                resource_name: "orders*".to_owned(),
                pattern_type: LITERAL,
                ..valid.clone()
            },
            AclCreation { resource_type: CLUSTER, operation: CLUSTER_ACTION, ..valid.clone() },
        ] {
            assert!(translate(&invalid).is_err(), "{invalid:?}");
        }
    }
}
