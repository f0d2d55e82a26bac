//! Looks up configuration keywords by protobuf enum name and number, for code that uses reflection.

use crate::admin as wire;
use crate::vocabulary::vocabulary;

macro_rules! word {
    ($(
        $(#[$meta:meta])* $name:ident, $field:literal $(, absent $absent:ident)? {
            $($(#[$vmeta:meta])* $variant:ident = $word:literal,)+
        }
    )+) => {
        /// Returns the configuration keyword for `number` in the named enum, or `None` if it has no
        /// keyword.
        pub fn word(enumeration: &str, number: i32) -> Option<&'static str> {
            match enumeration {
                $(stringify!($name) => match wire::$name::try_from(number).ok()? {
                    wire::$name::Unspecified => None,
                    $(wire::$name::$variant => Some($word),)+
                },)+
                _ => None,
            }
        }
    };
}
vocabulary!(word);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enum_numbers_map_to_configuration_keywords() {
        assert_eq!(word("Mode", wire::Mode::NatTransparent as i32), Some("nat-transparent"));
        for nothing in [("Mode", 0), ("Mode", 99), ("Weather", 1)] {
            assert_eq!(word(nothing.0, nothing.1), None);
        }
    }
}
