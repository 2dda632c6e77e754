//! Decides whether a user may do what a request needs. Knows nothing of how the user has logged in.

use std::borrow::Cow;

use quipu_engine::cluster::State;
use quipu_engine::cluster::command::User;
use quipu_engine::group::link_group_name;
use quipu_protocol::proto::access::{Guarded, Need, Object, Permission};
use uuid::Uuid;

use super::AccessError;
use crate::api::receipt::Receipt;

/// Fails unless a user may do what a request needs. `is_newest` is true if `state` has all topics
/// and groups that the request can name.
pub(super) fn check(
    state: &State,
    user: &User,
    request: &dyn Guarded,
    is_newest: bool,
) -> Result<(), AccessError> {
    let mut result = Ok(());
    request.needs(&mut |need| {
        if result.is_err() {
            return;
        }
        // A request that names something deleted has no effect.
        let name = name_of(state, &need).or(is_newest.then_some("".into()));
        if !name.as_ref().is_some_and(|name| user.may(need.permission, name)) {
            result = Err(AccessError::Denied {
                user: user.name.clone(),
                permission: need.permission,
                name: name.unwrap_or_default().into_owned(),
            });
        }
    });
    result
}

/// Describes a missing permission, with the command that grants it.
pub(super) fn explain_denial(user: &str, permission: Permission, name: &str) -> String {
    let (verb, what, flag) = match permission {
        Permission::Read => ("read", "topic", "--read"),
        Permission::Write => ("write", "topic", "--write"),
        Permission::Manage => ("manage", "topic", "--manage"),
        Permission::Group => ("use", "group", "--group"),
        Permission::Monitor => ("monitor", "the cluster", "--monitor"),
        Permission::Admin | Permission::Unspecified => ("administer", "the cluster", "--admin"),
    };
    // People copy this command into a shell, and clients choose the name.
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"._-*".contains(&byte);
    let object = match (permission, name) {
        (Permission::Admin | Permission::Monitor | Permission::Unspecified, _) => String::new(),
        (_, name) if name.is_empty() || !name.bytes().all(is_name) => " NAME".to_owned(),
        (_, name) if name.contains('*') => format!(" '{name}'"),
        (_, name) => format!(" {name}"),
    };
    // Some calls need any topic with the permission.
    let object_name = if name.is_empty() && !object.is_empty() {
        format!("any {what}")
    } else {
        format!("{what}{object}")
    };
    format!(
        "{user} may not {verb} {object_name}: an administrator can allow it with `quipu user grant {user} \
         {flag}{object}`"
    )
}

/// Returns the name of the topic or group. `None` if it does not exist.
fn name_of<'a>(state: &'a State, need: &'a Need<'_>) -> Option<Cow<'a, str>> {
    let id = || Uuid::try_parse(&need.name).ok();
    Some(match need.object {
        Object::Name => (&*need.name).into(),
        Object::TopicId => (&*state.topic(id()?.into())?.name).into(),
        Object::Receipt => (&*state.groups().get(Receipt::parse(&need.name)?.group)?.name).into(),
        // Otherwise, any user could let this cluster delete records that a link still needs.
        Object::Cluster => link_group_name(id()?, false).into(),
        Object::RedrivePolicy => dead_letter_queue_in(&need.name)?.into(),
    })
}

/// Returns the name of the queue that a `RedrivePolicy` of SQS names.
pub(crate) fn dead_letter_queue_in(policy: &str) -> Option<String> {
    let policy: serde_json::Value = serde_json::from_str(policy).ok()?;
    policy["deadLetterTargetArn"].as_str()?.rsplit(':').next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_names_the_command_that_ends_it() {
        let denied = |permission, name: &str| {
            let (user, name) = ("shop".to_owned(), name.to_owned());
            let text = AccessError::Denied { user, permission, name }.to_string();
            text.split('`').nth(1).unwrap().to_owned()
        };
        let write = Permission::Write;
        assert_eq!(denied(write, "orders"), "quipu user grant shop --write orders");
        assert_eq!(denied(write, "orders*"), "quipu user grant shop --write 'orders*'");
        assert_eq!(denied(Permission::Admin, "x"), "quipu user grant shop --admin");
        for other in ["", "a; reboot", "a'b*", "a\nb"] {
            assert_eq!(denied(write, other), "quipu user grant shop --write NAME", "{other}");
        }
    }
}
