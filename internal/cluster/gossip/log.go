package gossip

import (
	"bytes"
	"strings"
	"time"
)

// Memberlist reports misconfiguration, such as mismatched keys, only as text in its log and in its errors. This file
// recognizes those messages, and turns them into advice for the operator.

// memberlistLogWriter receives memberlist's log. Key mismatches become warnings, and all other lines
// become debug messages.
type memberlistLogWriter struct{ *Gossip }

// Write handles one log line.
func (l memberlistLogWriter) Write(line []byte) (int, error) {
	text := string(bytes.TrimSpace(line))
	if _, after, ok := strings.Cut(text, "memberlist: "); ok {
		text = after
	}
	if strings.Contains(text, pipeLogMarker) {
		return len(line), nil // ignore log lines about this process's own memberStateReader
	}

	if advice, ok := explainKeyError(text); ok {
		l.warnRateLimited(advice, "from", parseSenderHost(text))
	} else {
		l.logger.Debug("gossip", "says", text)
	}
	return len(line), nil
}

// parseSenderHost extracts the peer's host from a log line.
func parseSenderHost(text string) string {
	_, from, _ := strings.Cut(text, "from=")
	from, _, _ = strings.Cut(from, " ")
	if host, _, err := splitAddress(from); err == nil {
		return host
	}
	return from
}

// explainKeyError turns a memberlist message about mismatched keys into advice for the
// operator. For any other message, ok is false.
func explainKeyError(text string) (advice string, ok bool) {
	switch {
	case strings.Contains(text, "installed keys could decrypt"):
		return "gossip refused: it is encrypted with a key that is not in this member's key file; give both the same file", true
	case strings.Contains(text, "encryption is not configured"):
		return "gossip refused: one side encrypts it and the other has no key; give both the same --gossip-key-file", true
	case strings.Contains(text, "remote state is not encrypted"):
		return "gossip refused: the other side has no key, or it is no member's gossip port; give both the same --gossip-key-file", true
	case strings.Contains(text, "Decrypt packet failed"):
		return "gossip refused: a packet is not encrypted with any key of this member's key file; give both the same file", true
	}
	return "", false
}

// wrongPortAdvice is the advice when an address answers with another protocol.
const wrongPortAdvice = "this is not a gossip port: " +
	"use the coordinator's --gossip address (default port 7401), not its --listen address (7400)"

// differentUserAdvice is the advice when Config.RequireSameUser refuses a connection.
const differentUserAdvice = "members of different users need TLS, as with --token, or --insecure on both sides"

// explainJoinError rewrites memberlist's error of a failed join for the operator.
func explainJoinError(member, message string) string {
	message = strings.TrimPrefix(message, "failed to join "+member+": ")
	if strings.Contains(message, "invalid msgType") {
		return wrongPortAdvice
	}
	return message
}

// warnRateLimited logs each warning at most once a minute for each peer.
func (g *Gossip) warnRateLimited(message, peerAttrKey, peer string) {
	if _, ok := g.warningLogLimit.Allow(message+peer, time.Now()); ok {
		g.logger.Warn(message, peerAttrKey, peer)
	}
}
