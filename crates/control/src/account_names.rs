//! The name under which the usage ledger keeps a tenant's rows.
//!
//! A deleted tenant's rows stay, and its name can be given again, so a row's name is `NAME#OWNER`. Releases before 0.9.0 wrote the name
//! alone, and their tenants keep it, so that they still read all their rows. The tenant's secret tells the two kinds apart: it is in the
//! same log entry as the tenant, so no failure can leave a new tenant unmarked.

use millrace_types::identity::TenantKey;

/// Ends the secret of a tenant whose rows carry its owner. The other 192 bits are random.
const MARK: [u8; 8] = *b"ledger-2";
/// No tenant's name has it.
const SEPARATOR: char = '#';

/// The secret of a tenant that an operator creates.
pub fn new_tenant_key(random: [u8; 24]) -> TenantKey {
    let mut key = [0; 32];
    key[..24].copy_from_slice(&random);
    key[24..].copy_from_slice(&MARK);
    TenantKey(key)
}

/// The name of a tenant's rows. `key` is `None` until the default tenant is created.
pub fn of_tenant(name: &str, key: Option<&TenantKey>) -> String {
    match key.filter(|key| key.0.ends_with(&MARK)) {
        Some(key) => format!("{name}{SEPARATOR}{:016x}", key.owner().0),
        None => name.to_owned(),
    }
}

/// The name that the tenant of a row has or had.
pub fn tenant_name(account: &str) -> &str {
    account.split_once(SEPARATOR).map_or(account, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namesakes_have_rows_of_their_own_and_a_stored_tenant_keeps_its_rows() {
        let keys = [TenantKey([1; 32]), new_tenant_key([1; 24]), new_tenant_key([2; 24])];
        let [stored, second, third] = keys.map(|key| of_tenant("acme", Some(&key)));
        assert_eq!(stored, "acme");
        assert!(second != stored && third != stored && second != third);
        assert_eq!([&stored, &second, &third].map(|account| tenant_name(account)), ["acme"; 3]);
    }
}
