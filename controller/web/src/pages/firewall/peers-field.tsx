import "./peers-field.css";

import { NEW_PEER, type PeerForm } from "../../lib/firewall";
import { words } from "../../lib/labels";
import { Button } from "../../parts/buttons/button";
import { Choice, TextField } from "../../parts/forms/field";
import { LabelsField } from "../../parts/forms/labels-field";

const KINDS = [
  ["labels", "VMs with labels"],
  ["addresses", "addresses"],
  ["connect", "ctl vm connect"],
  ["anybody", "anybody"],
] as const;

interface PeersFieldProps {
  preposition: "from" | "to";
  value: readonly PeerForm[];
  onValue: (peers: PeerForm[]) => void;
}

/** The peers of a rule. The last one cannot be removed, because a rule without peers allows anybody. */
export function PeersField({ preposition, value, onValue }: PeersFieldProps) {
  const isAlone = value.length === 1;
  const isOffered = { labels: true, addresses: true, connect: preposition === "from", anybody: isAlone };
  const first = preposition === "from" ? "From" : "To";
  return (
    <div class="peers">
      {value.map((peer, index) => {
        const update = (changes: Partial<PeerForm>) => onValue(value.with(index, { ...peer, ...changes }));
        return (
          <div key={index} class="peer">
            <Choice
              label={index === 0 ? first : `Or ${preposition}`}
              value={peer.kind}
              onValue={(kind) => update({ kind })}
              options={KINDS.filter(([kind]) => isOffered[kind] || kind === peer.kind)}
            />
            {!isAlone && (
              <Button
                look="quiet"
                icon="close"
                label={`Remove peer ${index + 1}`}
                onClick={() => onValue(value.toSpliced(index, 1))}
              >
                {null}
              </Button>
            )}
            <PeerValue peer={peer} update={update} />
          </div>
        );
      })}
      {value[0]?.kind !== "anybody" && (
        <Button little icon="plus" onClick={() => onValue([...value, NEW_PEER])}>
          Add a peer
        </Button>
      )}
    </div>
  );
}

function PeerValue({ peer, update }: { peer: PeerForm; update: (changes: Partial<PeerForm>) => void }) {
  if (peer.kind === "labels") {
    const label = peer.labels.length > 1 ? "With all these labels" : "With the label";
    return (
      <LabelsField label={label} required value={peer.labels} onValue={(labels) => update({ labels })} />
    );
  }
  if (peer.kind !== "addresses") return null;
  const addresses = words(peer.addresses);
  const isValid = addresses.length > 0 && addresses.every((word) => /^[\da-f.:/]+$/i.test(word));
  return (
    <TextField
      label="Addresses"
      placeholder="192.0.2.7, 10.0.0.0/8"
      problem={isValid ? "" : "Enter IP addresses or CIDRs, separated by commas."}
      value={peer.addresses}
      onValue={(text) => update({ addresses: text })}
    />
  );
}
