//! A macro for enums whose variants are keywords of a command.

/// Declares an enum with `ALL`, `name` and a case-insensitive `parse`.
macro_rules! keyword_enum {
    ($(#[$meta:meta])* pub enum $name:ident { $($(#[$doc:meta])* $variant:ident = $keyword:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $name {
            $(#[doc = concat!("`", $keyword, "`.")] $(#[$doc])* $variant,)*
        }

        impl $name {
            /// All variants, in the order of their declaration.
            pub const ALL: &'static [$name] = &[$($name::$variant,)*];

            /// Returns the keyword as Redis spells it in replies.
            pub fn name(self) -> &'static str {
                match self {
                    $($name::$variant => $keyword,)*
                }
            }

            /// Parses a keyword, ignoring case.
            pub fn parse(keyword: &[u8]) -> Option<$name> {
                $name::ALL.iter().copied().find(|it| it.name().as_bytes().eq_ignore_ascii_case(keyword))
            }
        }
    };
}
