//! `--prices`, as `millload size` and `millctl cache report` take it.

use std::str::FromStr;

use bytesize::ByteSize;

const EXAMPLE: &str = "gpu=2.5/hour,host=3/GiB/month,disk=80/TB/month";
/// Larger prices are taken for mistakes.
const PRICE_MAX: f64 = 1e12;

/// The prices that a user has given, in any one currency.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PriceList {
    /// One GPU for an hour.
    pub gpu_hour: Option<f64>,
    /// A byte of host memory for an hour.
    pub host_byte_hour: Option<f64>,
    /// A byte of a node's disk for an hour.
    pub disk_byte_hour: Option<f64>,
    /// A byte of shared storage for an hour.
    pub shared_byte_hour: Option<f64>,
}

impl PriceList {
    /// A twelfth of a year.
    pub const MONTH_HOURS: f64 = 730.0;
}

impl FromStr for PriceList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let [mut gpu, mut host, mut disk, mut shared] = [None; 4];
        for part in text.split(',').map(str::trim) {
            let (name, value) = part.split_once('=').ok_or_else(|| format!("{part:?}: expected NAME=PRICE, as in {EXAMPLE}"))?;
            let (place, price) = match name.trim() {
                "gpu" => (&mut gpu, gpu_price(value)),
                "host" => (&mut host, byte_price(value)),
                "disk" => (&mut disk, byte_price(value)),
                "shared" => (&mut shared, byte_price(value)),
                other => return Err(format!("{other:?}: expected gpu, host, disk or shared")),
            };
            if place.replace(price.map_err(|cause| format!("{part:?}: {cause}"))?).is_some() {
                return Err(format!("{name} has two prices"));
            }
        }
        Ok(Self { gpu_hour: gpu, host_byte_hour: host, disk_byte_hour: disk, shared_byte_hour: shared })
    }
}

/// Reads `PRICE/TIME`, or a price for an hour.
fn gpu_price(text: &str) -> Result<f64, String> {
    let (price, time) = text.split_once('/').unwrap_or((text, "hour"));
    let price = number(price)? / hours(time)?;
    if price > 0.0 { Ok(price) } else { Err("a GPU's price must be above 0".into()) }
}

/// Reads `PRICE/SIZE/TIME` or `PRICE/SIZE-TIME`. A price of 0 needs no units.
fn byte_price(text: &str) -> Result<f64, String> {
    let (price, units) = text.split_once('/').unwrap_or((text, ""));
    let price = number(price)?;
    if price == 0.0 && units.is_empty() {
        return Ok(0.0);
    }
    let (size, time) = units.split_once(['/', '-']).ok_or("expected PRICE/SIZE/TIME, such as 3/GiB/month")?;
    let size = size.trim();
    let unknown = || format!("{size:?} is no unit of size, such as GB, GiB or TB");
    if !size.starts_with(char::is_alphabetic) {
        return Err(unknown());
    }
    let bytes: ByteSize = format!("1{size}").parse().map_err(|_| unknown())?;
    Ok(price / bytes.as_u64() as f64 / hours(time)?)
}

fn number(text: &str) -> Result<f64, String> {
    let price = text.trim().parse().ok().filter(|price| (0.0..=PRICE_MAX).contains(price));
    price.ok_or_else(|| format!("{text:?} is no price; expected a number from 0 to 1e12, without a currency"))
}

fn hours(unit: &str) -> Result<f64, String> {
    match unit.trim() {
        "h" | "hr" | "hour" => Ok(1.0),
        "day" => Ok(24.0),
        "month" => Ok(PriceList::MONTH_HOURS),
        "year" => Ok(8760.0),
        other => Err(format!("{other:?} is no unit of time; expected hour, day, month or year")),
    }
}
