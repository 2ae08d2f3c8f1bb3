//! The calls about hosts and VMs that many commands make.

use std::collections::BTreeMap;

use outrider_api as api;
use tonic::Status;

use crate::Operator;

impl Operator {
    /// All hosts.
    pub async fn hosts(&self) -> Result<Vec<api::Host>, Status> {
        Ok(self.call(api::host_calls::list(), &()).await?.hosts)
    }

    /// The VMs of this name or id, or all if it is empty. An unknown name is an error.
    pub async fn vms(&self, name: &str) -> Result<Vec<api::Vm>, Status> {
        self.matching_vms(api::VmQuery { name: name.to_owned(), ..api::VmQuery::default() }).await
    }

    /// The VMs on all pages of a query, in the order of their ids.
    pub async fn matching_vms(&self, query: api::VmQuery) -> Result<Vec<api::Vm>, Status> {
        all_pages(|offset| {
            let query = api::VmQuery { offset, limit: api::MAX_PAGE_SIZE, ..query.clone() };
            async move { self.call(api::vm_calls::list(), &query).await }
        })
        .await
    }
}

async fn all_pages<Page: Future<Output = Result<api::VmPage, Status>>>(
    page_at: impl Fn(usize) -> Page,
) -> Result<Vec<api::Vm>, Status> {
    // A VM that appears between two pages pushes another one onto both.
    let mut vms = BTreeMap::new();
    let mut offset = 0;
    let mut earlier_total = 0;

    loop {
        let page = page_at(offset).await?;

        // A VM that has left pulls another one onto a page that was already read.
        if offset > 0 && page.total < earlier_total {
            vms.clear();
            offset = 0;
            continue;
        }

        earlier_total = page.total;
        offset += page.vms.len();
        vms.extend(page.vms.into_iter().map(|vm| ((vm.key(), vm.vm.clone()), vm)));
        if offset >= page.total {
            return Ok(vms.into_values().collect());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Reads pages of two VMs. The list changes from `first` to `later` after the first page.
    async fn read(first: &str, later: &str) -> String {
        let list = Cell::new(first);
        let page_at = |offset| {
            let ids = list.replace(later);
            let vms = ids.chars().map(|id| api::Vm { vm: id.to_string(), ..api::Vm::default() });
            let vms = vms.skip(offset).take(2).collect();
            std::future::ready(Ok(api::VmPage { vms, total: ids.len(), ..api::VmPage::default() }))
        };

        all_pages(page_at).await.unwrap().into_iter().map(|vm| vm.vm).collect()
    }

    #[tokio::test]
    async fn each_vm_is_listed_once_although_others_come_and_go_between_the_pages() {
        assert_eq!(read("", "").await, "");
        assert_eq!(read("edcba", "edcba").await, "abcde");
        assert_eq!(read("bcde", "abcde").await, "bcde");
        assert_eq!(read("abcde", "bcde").await, "bcde");
    }
}
