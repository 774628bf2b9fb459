//! The table of routes. Each module has a family of them, with their handlers.

mod about;
mod health;
mod listeners;

use std::sync::LazyLock;

use super::route::Route;

/// All that the API serves, in the manual's order.
pub(crate) fn all() -> &'static [Route] {
    static ALL: LazyLock<Vec<Route>> = LazyLock::new(|| {
        let families = [about::routes, health::routes, listeners::routes];
        families.iter().flat_map(|routes| routes()).collect()
    });
    &ALL
}
