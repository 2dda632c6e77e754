//! DescribeAcls, CreateAcls and DeleteAcls: the permissions of users as Kafka's tools show them.
//!
//! | permission | resource | operations |
//! |---|---|---|
//! | read | topic | read |
//! | write | topic | write |
//! | manage | topic | create, delete, alter, alter the configuration |
//! | group | group | read, delete |
//! | monitor | cluster | describe |
//! | admin | cluster | all |
//!
//! They cannot be changed this way: Kafka's lists can deny, and name addresses and single operations. So the responses name
//! the command that changes the permissions.

use quipu_engine::cluster::command::{Grant, User};
use quipu_protocol::proto::access::Permission;

use super::client::Client;
use super::error::{POLICY_VIOLATION, SECURITY_DISABLED};
use super::messages::acls::{
    Acl, AclCreation, AclFilter, AclResource, CreateAclsRequest, CreateAclsResponse,
    CreateAclsResult, DeleteAclsRequest, DeleteAclsResponse, DeleteAclsResult, DescribeAclsRequest,
    DescribeAclsResponse,
};

/// Types of resources.
const TOPIC: i8 = 2;
const GROUP: i8 = 3;
const CLUSTER: i8 = 4;
/// The name of the only cluster.
const CLUSTER_NAME: &str = "kafka-cluster";

/// Types of names.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

/// Operations on resources.
const ALL: i8 = 2;
const READ: i8 = 3;
const WRITE: i8 = 4;
const CREATE: i8 = 5;
const DELETE: i8 = 6;
const ALTER: i8 = 7;
const DESCRIBE: i8 = 8;
const ALTER_CONFIGS: i8 = 11;

const ALLOW: i8 = 3;
/// The number in a filter that stands for all values.
const ANY: i8 = 1;
const ANY_HOST: &str = "*";
const USER_PREFIX: &str = "User:";

/// Serves a DescribeAcls request. As with gRPC, most users see only themselves.
pub(super) async fn describe(client: Client, filter: DescribeAclsRequest) -> DescribeAclsResponse {
    if client.server.access.is_none() {
        return DescribeAclsResponse {
            error_code: SECURITY_DISABLED,
            error_message: Some("without tls.dir, the cluster has no users".to_owned()),
            ..DescribeAclsResponse::default()
        };
    }
    let context = &client.server.context;
    context.refresh().await;
    let state = context.node().state();
    let mut resources = Vec::new();
    let view = client.view();
    for user in state.users().filter(|user| view.has_user(&user.name)) {
        resources.extend(user.grants.iter().map(|grant| resource_of(user, grant)));
    }
    for resource in &mut resources {
        let is_named = is_named(&filter, resource);
        resource.acls.retain(|acl| is_named && is_wanted(&filter, acl));
    }
    resources.retain(|resource| !resource.acls.is_empty());
    DescribeAclsResponse { resources, ..DescribeAclsResponse::default() }
}

/// Shows a permission of a user.
fn resource_of(user: &User, grant: &Grant) -> AclResource {
    let (resource_type, operations): (i8, &[i8]) = match grant.permission() {
        Permission::Read => (TOPIC, &[READ]),
        Permission::Write => (TOPIC, &[WRITE]),
        Permission::Manage => (TOPIC, &[CREATE, DELETE, ALTER, ALTER_CONFIGS]),
        Permission::Group => (GROUP, &[READ, DELETE]),
        Permission::Monitor => (CLUSTER, &[DESCRIBE]),
        Permission::Admin | Permission::Unspecified => (CLUSTER, &[ALL]),
    };
    let name = if resource_type == CLUSTER { CLUSTER_NAME } else { &grant.name };
    // Kafka's patterns have a star at the end only. Another one is shown as it is.
    let (resource_name, pattern_type) = match name.strip_suffix('*') {
        Some(prefix) if !prefix.is_empty() && !prefix.contains('*') => (prefix, PREFIXED),
        _ => (name, LITERAL),
    };
    let acl = |operation: &i8| Acl {
        principal: format!("{USER_PREFIX}{}", user.name),
        host: ANY_HOST.to_owned(),
        operation: *operation,
        permission_type: ALLOW,
    };
    AclResource {
        resource_type,
        resource_name: resource_name.to_owned(),
        pattern_type,
        acls: operations.iter().map(acl).collect(),
    }
}

/// Returns true if a filter selects a resource.
fn is_named(filter: &AclFilter, resource: &AclResource) -> bool {
    let AclResource { resource_type, resource_name, pattern_type, .. } = resource;
    let is_type = [ANY, *resource_type].contains(&filter.resource_type);
    let is_pattern = [ANY, MATCH, *pattern_type].contains(&filter.pattern_type);
    let is_name = filter.resource_name.as_ref().is_none_or(|wanted| {
        let is_matched = match *pattern_type {
            PREFIXED => wanted.starts_with(resource_name.as_str()),
            _ => resource_name == "*",
        };
        wanted == resource_name || (filter.pattern_type == MATCH && is_matched)
    });
    is_type && is_pattern && is_name
}

/// Returns true if a filter selects an operation of a user.
fn is_wanted(filter: &AclFilter, acl: &Acl) -> bool {
    let is_text = |wanted: &Option<String>, text| wanted.as_ref().is_none_or(|one| one == text);
    is_text(&filter.principal, &acl.principal)
        && is_text(&filter.host, &acl.host)
        && [ANY, acl.operation].contains(&filter.operation)
        && [ANY, acl.permission_type].contains(&filter.permission_type)
}

/// Serves a CreateAcls request.
pub(super) async fn create(_: Client, request: CreateAclsRequest) -> CreateAclsResponse {
    let result = |creation: AclCreation| CreateAclsResult {
        error_code: POLICY_VIOLATION,
        error_message: Some(format!("use `{}`", command("grant", &creation))),
    };
    let results = request.creations.into_iter().map(result).collect();
    CreateAclsResponse { results, ..CreateAclsResponse::default() }
}

/// Serves a DeleteAcls request.
pub(super) async fn delete(_: Client, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let result = |filter: AclFilter| {
        let wanted = AclCreation {
            resource_type: filter.resource_type,
            resource_name: filter.resource_name.unwrap_or_default(),
            pattern_type: filter.pattern_type,
            principal: filter.principal.unwrap_or_default(),
            operation: filter.operation,
            ..AclCreation::default()
        };
        DeleteAclsResult {
            error_code: POLICY_VIOLATION,
            error_message: Some(format!("use `{}`", command("revoke", &wanted))),
            ..DeleteAclsResult::default()
        }
    };
    let filter_results = request.filters.into_iter().map(result).collect();
    DeleteAclsResponse { filter_results, ..DeleteAclsResponse::default() }
}

/// Returns the command that changes a permission.
fn command(verb: &str, wanted: &AclCreation) -> String {
    let flag = match (wanted.resource_type, wanted.operation) {
        (CLUSTER, DESCRIBE) => "--monitor",
        (CLUSTER, _) => "--admin",
        (GROUP, _) => "--group",
        (_, READ) => "--read",
        (_, WRITE) => "--write",
        _ => "--manage",
    };
    // People copy this command into a shell, and clients choose the names.
    let is_plain = |name: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-*".contains(&byte);
        !name.is_empty() && name.bytes().all(is_plain)
    };
    let user = wanted.principal.strip_prefix(USER_PREFIX).filter(|user| is_plain(user));
    let name = Some(wanted.resource_name.as_str()).filter(|name| is_plain(name));
    let name = match (name, wanted.pattern_type) {
        _ if wanted.resource_type == CLUSTER => String::new(),
        (Some(name), PREFIXED) => format!(" '{name}*'"),
        (Some(name), _) if name.contains('*') => format!(" '{name}'"),
        (name, _) => format!(" {}", name.unwrap_or("NAME")),
    };
    format!("quipu user {verb} {} {flag}{name}", user.unwrap_or("USER"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permission_is_shown_as_what_kafka_calls_it() {
        let shown = |permission: Permission, name: &str| {
            let grant = Grant { permission: permission.into(), name: name.to_owned() };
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
    fn a_refused_change_names_its_command() {
        let command = |resource_type, name: &str, pattern_type, operation, principal: &str| {
            let resource_name = name.to_owned();
            let principal = principal.to_owned();
            let wanted = AclCreation {
                resource_type,
                resource_name,
                pattern_type,
                principal,
                operation,
                ..AclCreation::default()
            };
            super::command("grant", &wanted)
        };
        let cases = [
            (command(2, "orders", 3, 3, "User:shop"), "shop --read orders"),
            (command(2, "orders", 4, 4, "User:shop"), "shop --write 'orders*'"),
            (command(2, "*", 3, 7, "User:shop"), "shop --manage '*'"),
            (command(3, "billing", 3, 3, "User:shop"), "shop --group billing"),
            (command(4, "kafka-cluster", 3, 9, "User:shop"), "shop --admin"),
            (command(2, "a; reboot", 3, 3, "User:`x`"), "USER --read NAME"),
        ];
        for (command, expected) in cases {
            assert_eq!(command, format!("quipu user grant {expected}"));
        }
    }
}
