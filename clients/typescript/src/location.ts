/** Selects between a member's name and its IP address. See clients/conformance/routing.md. */
export class Location {
  /** Connections use the name while `ip` has this value. */
  #skippedIp: string;

  /** `ip` is the last IP address that a ring has reported, or empty. */
  constructor(private ip: string) {
    this.#skippedIp = ip;
  }

  /** The IP address for the next connection, or an empty string for the name. */
  get nextIp(): string {
    return this.ip === this.#skippedIp ? "" : this.ip;
  }

  /** Records a failed handshake at an IP address, or at the name if `ip` is empty. */
  onFailure(ip: string): void {
    this.#skippedIp = ip;
  }

  /** Stores the IP address from a ring. Returns true if the address has changed. */
  update(ip: string): boolean {
    if (!ip || ip === this.ip) return false;
    this.ip = ip;
    return true;
  }
}
