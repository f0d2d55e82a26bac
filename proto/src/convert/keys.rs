//! Protobuf conversions for the configuration keys that are declared in [`crate::keys`].

use std::net::IpAddr;

use super::ConvertError;
use crate::login::Login;
use crate::network::{Network, NetworkError};
use crate::network_entry::NetworkEntry;
use crate::password::Password;
use crate::ports::{LocalPort, PortParseError};

/// Converts the value of a key to and from its protobuf type `W`.
pub(super) trait ProtobufConvertible<W>: Sized {
    /// Converts to the protobuf value.
    fn to_message(&self) -> W;

    /// Converts a configuration value from its protobuf form. `absent` is the default to use if the
    /// field is not set.
    fn from_message(wire: &W, key: &'static str, absent: Self) -> Result<Self, ConvertError>;
}

/// Most keys have the same type in the domain and in protobuf.
impl<T: Clone> ProtobufConvertible<T> for T {
    fn to_message(&self) -> T {
        self.clone()
    }

    fn from_message(wire: &T, _: &'static str, _: T) -> Result<T, ConvertError> {
        Ok(wire.clone())
    }
}

macro_rules! impl_optional_wire_value {
    ($($type:ty),+) => { $(impl ProtobufConvertible<Option<$type>> for $type {
        fn to_message(&self) -> Option<$type> {
            Some(self.clone())
        }

        fn from_message(wire: &Option<$type>, _: &'static str, absent: $type) -> Result<$type, ConvertError> {
            Ok(wire.clone().unwrap_or(absent))
        }
    })+ };
}
impl_optional_wire_value!(u32, bool, String);

impl ProtobufConvertible<Option<u32>> for Option<u16> {
    fn to_message(&self) -> Option<u32> {
        self.map(Into::into)
    }

    fn from_message(wire: &Option<u32>, key: &'static str, _: Self) -> Result<Self, ConvertError> {
        wire.map(|number| convert_port(key, number)).transpose()
    }
}

impl ProtobufConvertible<Vec<String>> for Vec<IpAddr> {
    fn to_message(&self) -> Vec<String> {
        addresses_to_strings(self)
    }

    fn from_message(wire: &Vec<String>, key: &'static str, _: Self) -> Result<Self, ConvertError> {
        parse_addresses(key, wire)
    }
}

macro_rules! impl_network_list {
    ($($type:ty),+) => { $(impl ProtobufConvertible<Vec<String>> for Vec<$type> {
        fn to_message(&self) -> Vec<String> {
            self.iter().map(ToString::to_string).collect()
        }

        fn from_message(wire: &Vec<String>, key: &'static str, _: Self) -> Result<Self, ConvertError> {
            let network = |text: &String| {
                let wrong = |e: NetworkError| ConvertError::new(key, text, format!("{}: {}", e.reason, e.action));
                text.parse().map_err(wrong)
            };
            wire.iter().map(network).collect()
        }
    })+ };
}
impl_network_list!(Network, NetworkEntry);

impl ProtobufConvertible<Vec<String>> for Vec<LocalPort> {
    fn to_message(&self) -> Vec<String> {
        self.iter().map(ToString::to_string).collect()
    }

    fn from_message(wire: &Vec<String>, key: &'static str, _: Self) -> Result<Self, ConvertError> {
        let port = |text: &String| {
            text.parse::<LocalPort>().map_err(|e: PortParseError| ConvertError::new(key, text, e.to_string()))
        };
        wire.iter().map(port).collect()
    }
}

impl ProtobufConvertible<Vec<String>> for Vec<Login> {
    fn to_message(&self) -> Vec<String> {
        self.iter().map(|login| login.expose_secret().to_owned()).collect()
    }

    fn from_message(wire: &Vec<String>, _: &'static str, _: Self) -> Result<Self, ConvertError> {
        Ok(wire.iter().cloned().map(Login::new).collect())
    }
}

impl ProtobufConvertible<Option<String>> for Option<Password> {
    fn to_message(&self) -> Option<String> {
        self.as_ref().map(|password| password.expose_secret().to_owned())
    }

    fn from_message(wire: &Option<String>, _: &'static str, _: Self) -> Result<Self, ConvertError> {
        Ok(wire.clone().map(Password::new))
    }
}

/// Implements a struct's conversions to and from protobuf. They cover the fields listed in the
/// macro call, and the configuration keys declared in [`crate::keys`].
macro_rules! convert {
    (
        {
            $name:ident,
            to_message($from:ident) { $($put:ident: $put_value:expr),* }
            from_message($of:ident) { $($take:ident: $take_value:expr),* }
        }
        $($(#[$meta:meta])* $key:ident $(in $least:literal..=$most:literal)?: $type:ty $(= $default:expr)?;)*
    ) => {
        impl From<&domain::$name> for wire::$name {
            fn from($from: &domain::$name) -> Self {
                wire::$name { $($put: $put_value,)* $($key: $from.$key.to_message(),)* }
            }
        }

        impl TryFrom<&wire::$name> for domain::$name {
            type Error = ConvertError;

            fn try_from($of: &wire::$name) -> Result<Self, ConvertError> {
                Ok(domain::$name {
                    $($take: $take_value,)*
                    $($key: <$type as ProtobufConvertible<_>>::from_message(
                        &$of.$key, stringify!($key), $crate::key_default!($type $(, $default)?),
                    )?,)*
                })
            }
        }
    };
}
pub(super) use convert;

pub(super) fn addresses_to_strings(addresses: &[IpAddr]) -> Vec<String> {
    addresses.iter().map(IpAddr::to_string).collect()
}

pub(super) fn parse_addresses(field: &str, texts: &[String]) -> Result<Vec<IpAddr>, ConvertError> {
    texts.iter().map(|text| parse_address(field, text)).collect()
}

pub(super) fn parse_address(field: &str, text: &str) -> Result<IpAddr, ConvertError> {
    text.parse().map_err(|_| ConvertError::new(field, text, "the value is not an IPv4 or IPv6 address"))
}

pub(super) fn convert_port(field: &str, number: u32) -> Result<u16, ConvertError> {
    u16::try_from(number)
        .ok()
        .filter(|&port| port != 0)
        .ok_or_else(|| ConvertError::new(field, number, "the value is not a port: use 1 to 65535"))
}
