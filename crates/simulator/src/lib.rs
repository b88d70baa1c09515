//! A GPU cluster in virtual time, for `millload simulate` and `millload size`.
