// AMQP names are bytes. A name that is not valid UTF-8 is held as a string in which each byte
// above 0x7f is a lone surrogate (U+DC80 to U+DCFF), so that two such names never look equal.

const RAW_BYTE_BASE = 0xdc00;
const RAW_BYTE = /[\udc80-\udcff]/gu;
const hexOf = (rawByte: string) => (rawByte.charCodeAt(0) - RAW_BYTE_BASE).toString(16);

/** Percent-encodes a name for a URL. */
export function encodeName(name: string): string {
  return name
    .replace(/\P{Cs}+/gu, encodeURIComponent)
    .replace(RAW_BYTE, (byte) => `%${hexOf(byte)}`);
}

export function decodeName(encoded: string): string {
  try {
    return decodeURIComponent(encoded);
  } catch {
    return encoded.replace(/%([0-9a-f]{2})/gi, (_match, hex: string) => {
      const byte = Number.parseInt(hex, 16);
      return String.fromCharCode(byte < 0x80 ? byte : RAW_BYTE_BASE + byte);
    });
  }
}

export const revealRawBytes = (name: string) =>
  name.replace(RAW_BYTE, (byte) => `\\x${hexOf(byte)}`);
