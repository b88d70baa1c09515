//! Enums that travel as numbers, so that a later release can add a variant. A number that this build does not know reads as `Other`.

/// Declares an enum with each variant's number on the wire and its name in logs, metrics and JSON.
macro_rules! numbered {
    ($(#[doc = $doc:literal])+ $name:ident { $($(#[doc = $what:literal])+ $variant:ident = $number:literal, $text:literal;)+ }) => {
        $(#[doc = $doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            /// A variant of a later release.
            Other = 0,
            $($(#[doc = $what])+ $variant = $number,)+
        }

        impl $name {
            /// The variants that this build reports.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// The name in logs, metrics and JSON.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    Self::Other => "other",
                    $(Self::$variant => $text,)+
                }
            }

            const fn from_number(number: u8) -> Self {
                match number {
                    $($number => Self::$variant,)+
                    _ => Self::Other,
                }
            }
        }
    };
}

pub(super) use numbered;
