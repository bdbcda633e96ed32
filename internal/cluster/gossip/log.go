package gossip

import (
	"bytes"
	"strings"
	"time"
)

// libraryLog receives memberlist's log. Key mismatches become warnings, and all other lines
// become debug messages.
type libraryLog struct{ *Gossip }

// Write handles one log line.
func (l libraryLog) Write(line []byte) (int, error) {
	text := string(bytes.TrimSpace(line))
	if _, after, ok := strings.Cut(text, "memberlist: "); ok {
		text = after
	}
	if strings.Contains(text, fromPipe) {
		return len(line), nil // ignore log lines about this process's own listReader
	}
	if why := explainKeyError(text); why != "" {
		l.warn(why, "from", sender(text))
	} else {
		l.log.Debug("gossip", "says", text)
	}
	return len(line), nil
}

// sender extracts the peer's host from a log line.
func sender(text string) string {
	_, from, _ := strings.Cut(text, "from=")
	from, _, _ = strings.Cut(from, " ")
	if host, _, err := splitAddress(from); err == nil {
		return host
	}
	return from
}

// explainKeyError turns a memberlist message about mismatched keys into advice for the
// operator. It returns "" for other messages.
func explainKeyError(text string) string {
	switch {
	case strings.Contains(text, "installed keys could decrypt"):
		return "gossip refused: it is encrypted with a key that is not in this member's key file; give both the same file"
	case strings.Contains(text, "encryption is not configured"):
		return "gossip refused: one side encrypts it and the other has no key; give both the same --gossip-key-file"
	case strings.Contains(text, "remote state is not encrypted"):
		return "gossip refused: the other side has no key, or it is no member's gossip port; give both the same --gossip-key-file"
	case strings.Contains(text, "Decrypt packet failed"):
		return "gossip refused: a packet is not encrypted with any key of this member's key file; give both the same file"
	}
	return ""
}

// notGossipPort is the advice when an address answers with another protocol.
const notGossipPort = "this is not a gossip port: use the coordinator's --gossip address (default port 7401), not its --listen address (7400)"

// otherUsers is the advice when Config.SameUser refuses a connection.
const otherUsers = "members of different users need TLS, as with --token, or --insecure on both sides"

// explainJoinError rewrites memberlist's error of a failed join for the operator.
func explainJoinError(member, why string) string {
	why = strings.TrimPrefix(why, "failed to join "+member+": ")
	if strings.Contains(why, "invalid msgType") {
		return notGossipPort
	}
	return why
}

// warn logs each warning at most once a minute for each peer.
func (g *Gossip) warn(message, key, peer string) {
	if _, ok := g.warnings.Allow(message+peer, time.Now()); ok {
		g.log.Warn(message, key, peer)
	}
}
