//! `millctl batches`, and the same list on the live page.

use millrace_admin::Error;
use millrace_admin::batches::{BatchList, BatchesQuery};
use millrace_control::types::DEFAULT_TENANT;

use super::Admin;
use crate::http::ResponseSpace;

const LIMIT_MAX: usize = 1000;

impl Admin {
    pub(crate) async fn batches(&self, query: &BatchesQuery) -> Result<BatchList, Error> {
        let store = self.responses.clone().ok_or_else(|| Error::conflict("this coordinator has no --response-store"))?;
        let cluster = self.known_tenant(DEFAULT_TENANT)?.key.owner();
        let tenants = match &query.tenant {
            Some(name) => vec![self.known_tenant(name)?.key.owner()],
            None => store.tenants_with_data(cluster).await.map_err(|error| Error::unavailable(error.message))?,
        };

        let spaces = tenants.into_iter().map(|tenant| ResponseSpace { cluster, tenant }).collect();
        let batches = store.batches(spaces, query.limit.min(LIMIT_MAX)).await.map_err(|error| Error::unavailable(error.message))?;
        Ok(BatchList { batches })
    }
}
