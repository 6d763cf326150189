//! Lists the open watches of a store on all members.

use std::sync::Arc;

use conclave_api::conclave::v1 as pb;
use conclave_kv::auth::{Access, Caller};
use conclave_load::Connected;
use tonic::Status;

use super::paging::{numbers, rows_max};
use super::peer_requests::Topic;
use super::{Console, ConsoleService, count};

impl Console {
    /// Returns a page of the watches on this member. `request.page` identifies the last watch of
    /// the previous page.
    pub(super) async fn own_watches(
        &self,
        store: u64,
        request: &pb::WatchesRequest,
    ) -> pb::WatchesResponse {
        let Some(context) = self.serving(store) else { return pb::WatchesResponse::default() };
        let after = numbers::<2>(&request.page).ok().flatten();
        let after = after.and_then(|[stream, id]| Some((usize::try_from(stream).ok()?, id)));
        let (member_id, newest) =
            (self.default.backend.identity().member_id, context.backend.reader().revision());
        let (shared, limit) = (Arc::clone(&context), request.limit as usize);
        let Ok(watches) = context.blocking(move |_| Ok(shared.watches.list(after, limit))).await
        else {
            let members = self.default.backend.members().into_iter();
            let own = members.filter(|member| member.id == member_id).map(|member| member.name);
            return pb::WatchesResponse { silent_members: own.collect(), ..Default::default() };
        };
        let watches = watches.into_iter().map(|(watch, connected, created_ms)| pb::OpenWatch {
            member_id,
            stream: watch.stream.number() as u64,
            watch_id: watch.id,
            client: connected.as_deref().map(Connected::address).unwrap_or_default(),
            lag: u64::try_from(newest - watch.reached).unwrap_or_default(),
            since_ms: connected.map_or(0, |connected| connected.since_ms),
            created_ms,
            key: watch.key,
            range_end: watch.range_end,
        });
        let watches: Vec<_> = watches.collect();
        let last = watches.last().filter(|_| watches.len() == request.limit as usize);
        let next_page = last.map(|last| format!("{}.{}", last.stream, last.watch_id));
        pb::WatchesResponse {
            next_page: next_page.unwrap_or_default(),
            watches,
            silent_members: Vec::new(),
        }
    }
}

impl ConsoleService {
    /// Asks the members for their watches, one member after the other, until the page is full.
    pub(super) async fn find_watches(
        &self,
        caller: Option<&Caller>,
        request: pb::WatchesRequest,
    ) -> Result<pb::WatchesResponse, Status> {
        let watches_max = rows_max(request.limit)?;
        let store = self.context.backend.store_id();
        // The parameter `page` has two parts: a member's id, and the last watch listed from that
        // member.
        let (first, mut page) = match request.page.split_once('.') {
            Some((member, page)) => {
                let member = u64::from_str_radix(member, 16).unwrap_or_default();
                numbers::<2>(page)?;
                (member, page.to_owned())
            }
            None => {
                numbers::<2>(&request.page)?;
                (0, String::new())
            }
        };
        let mut found = pb::WatchesResponse::default();
        let members = self.node.default.backend.members().into_iter();
        let asked = members.filter(|member| !member.name.is_empty() && member.id >= first);
        for member in asked {
            if ![0, member.id].contains(&request.member_id) {
                continue;
            }
            // `left` is at least 1. If the previous member had filled the page, it would have
            // returned `next_page`, and this loop would have ended.
            let left = watches_max - found.watches.len();
            let page = if member.id == first { std::mem::take(&mut page) } else { String::new() };
            let asked = pb::WatchesRequest { member_id: member.id, limit: count(left), page };
            let here = |asked| async move { self.node.own_watches(store, &asked).await };
            let answer: Result<pb::WatchesResponse, _> =
                self.node.ask(member.id, (Topic::Watches, store), asked, here).await;
            match answer {
                Ok(answer) => {
                    found.watches.extend(answer.watches);
                    found.silent_members.extend(answer.silent_members);
                    if !answer.next_page.is_empty() {
                        found.next_page = format!("{:x}.{}", member.id, answer.next_page);
                        break;
                    }
                }
                Err(_) => found.silent_members.push(member.name),
            }
        }
        let reader = self.context.backend.reader();
        found.watches.retain(|watch| {
            let access = Access::Read { key: &watch.key, range_end: &watch.range_end };
            reader.authorize(caller, access).is_ok()
        });
        Ok(found)
    }
}
