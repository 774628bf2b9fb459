//! Assembles a Warren node from the runtime and its listeners. Start at [`node`].

pub mod node;
pub mod start;

#[cfg(target_env = "gnu")]
use warren_runtime::allocator::Allocator;

#[cfg(target_env = "gnu")]
#[global_allocator]
static ALLOCATOR: Allocator = Allocator::new();
