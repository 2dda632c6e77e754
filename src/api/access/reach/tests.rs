use quipu_engine::cluster::command::{CommandKind, Exchange};
use quipu_engine::group::{CreateGroup, Declaration, GroupKind, QueueSettings};

use super::*;

fn user(permission: Permission, name: &str, acl: Option<KafkaAcl>) -> User {
    let grant = Grant { permission: permission.into(), name: name.to_owned(), acl };
    User { grants: vec![grant], ..User::default() }
}

#[test]
fn an_acl_allows_only_its_own_operation() {
    const ALTER_CONFIGS: i8 = 11;
    let state = State::starting_after(1);
    for (operation, expected) in [
        (KafkaAcl::ALL, [true, true, true]),
        (ALTER_CONFIGS, [true, false, false]),
        (KafkaAcl::DELETE, [false, false, true]),
    ] {
        let acl = KafkaAcl { resource_type: KafkaAcl::TOPIC.into(), operation: operation.into() };
        let user = user(Permission::Manage, "orders", Some(acl));
        let may = |action| may(&state, &user, Permission::Manage, action, "orders");
        assert_eq!([Action::Use, Action::Create, Action::Delete].map(may), expected, "{operation}");
    }
}

#[test]
fn the_pattern_of_a_virtual_host_does_not_reach_its_neighbour() {
    let mut state = State::starting_after(1);
    let virtual_host = "shop.eu".to_owned();
    let declaration = Declaration { virtual_host: virtual_host.clone(), ..Default::default() };
    let queue = Group {
        name: "shop.eu.payments".to_owned(),
        topics: vec!["shop.eu.payments".to_owned()],
        kind: GroupKind::from(QueueSettings {
            declaration: Some(declaration),
            ..Default::default()
        }),
        ..Group::default()
    };
    let name = "shop.eu.events".to_owned();
    let commands = [
        CommandKind::CreateGroup(CreateGroup { group: queue.into() }),
        CommandKind::CreateExchange(Exchange { name, virtual_host, ..Exchange::default() }),
    ];
    for (index, command) in (2..).zip(commands) {
        state.apply(index, 0, &command.into()).unwrap().unwrap();
    }
    let may = |pattern, name| {
        may(&state, &user(Permission::Read, pattern, None), Permission::Read, Action::Use, name)
    };
    for name in ["shop.eu.payments", "shop.eu.events", "shop.eu.amq.topic", "shop.eu.*"] {
        assert!(!may("shop.*", name), "{name}");
        assert!(may("shop.eu.*", name) && may("shop*", name) && may("*", name), "{name}");
    }
    assert!(may("shop.*", "shop.eu.other") && may("shop.*", "shop.orders*"));
    assert!(may("shop.*", "shop.amq.topic"));
    let of = |host: &str| Exchange { virtual_host: host.to_owned(), ..Exchange::default() };
    assert!(
        of("shop").check_same(&of("shop.eu")).is_err() && of("").check_same(&of("shop")).is_ok()
    );
}
