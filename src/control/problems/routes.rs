//! Finds the routes that pass no records, because their users have lost a permission.

use quipu_api::access::AccessError;
use quipu_api::exchange::suspension;
use quipu_engine::cluster::State;
use quipu_engine::cluster::command::Binding;
use quipu_protocol::proto::v1::Finding;

pub(super) fn check(state: &State) -> Vec<Finding> {
    let mut findings = Vec::new();
    for binding in state.exchanges().bindings_from(Binding::default()) {
        let Some(denial) = suspension::of_binding(state, binding) else { continue };
        let what = format!("a binding of {} is suspended, and passes no records", binding.source);
        let remedy = remedy_for(&denial, "quipu exchange unbind");
        // The teams at both ends see the finding.
        let kind = if binding.is_to_exchange { "exchange" } else { "group" };
        let about =
            vec![format!("exchange {}", binding.source), format!("{kind} {}", binding.destination)];
        findings.push(Finding { about, ..Finding::problem("", what, remedy) });
    }
    for exchange in state.exchanges().named_from("") {
        let Some(denial) = suspension::of_alternate(state, exchange) else { continue };
        let what = "the route to its alternate exchange is suspended, and passes no records";
        let remedy = remedy_for(&denial, "quipu exchange delete");
        findings.push(Finding::problem(&format!("exchange {}", exchange.name), what, remedy));
    }
    for queue in state.groups().iter() {
        let Some(route) = &queue.dead_letter_route else { continue };
        let Some(denial) = suspension::of_dead_letters(state, queue, route) else { continue };
        let what = "keeps its dead letters, because their route is suspended";
        let removal = format!("quipu queue alter {} --dead-letter-exchange ''", queue.name);
        let remedy = remedy_for(&denial, &removal);
        findings.push(Finding::problem(&format!("group {}", queue.name), what, remedy));
    }
    findings
}

fn remedy_for(denial: &AccessError, removal: &str) -> String {
    format!("{denial}; or make the same route again as another user, or remove it with `{removal}`")
}
