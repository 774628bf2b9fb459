//! Containers that allocate nothing for an ordinary queue, which has one consumer and at most one
//! message (decision 0171).

mod inline_vec;
mod lazy_box;

pub(crate) use inline_vec::InlineVec;
pub(crate) use lazy_box::{Empty, LazyBox};
