// Package redact prepares a job's messages for display: it hides secrets, and shortens long texts and
// lists. It guards against accidents, such as a token in a saved report. It doesn't decide who may
// see a job.
package redact

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// Placeholder stands in place of a secret.
const Placeholder = "(hidden)"

// minSecretBytes is the minimum length of a value that is hidden in texts. Shorter values, such as "1" or "true", occur
// by chance.
const minSecretBytes = 6

// minPartialSecretBytes is how many bytes of a truncated secret must be present for it to be recognized and hidden.
const minPartialSecretBytes = 10

// ellipsis marks where a text was cut.
const ellipsis = "…"

// Secrets lists the values of one job that must not be shown, longest first. Even a nil Secrets is useful: it
// still hides passwords that are written in a common syntax, and the values in a message's `env` fields.
type Secrets []string

// JobSecrets returns a job's secrets: the values of its environment variables, the credentials in its requirements, and
// any secret of its output.
func JobSecrets(spec *pb.JobSpec) Secrets {
	var values []string
	for _, stage := range jobspec.FlattenedStages(spec) {
		values = slices.AppendSeq(values, maps.Values(stage.GetCommandOptions().GetEnv()))
		values = slices.AppendSeq(values, maps.Values(stage.GetPythonOptions().GetEnv()))
		values = append(values, urlCredentials(stage.GetPythonOptions().GetRequirements())...)
	}
	return Secrets{connectorspec.TraitsForSink(spec.GetSink()).SecretToRedact}.Union(withEscapedVariants(values))
}

// urlCredentials returns the password of each URL in a text. If a URL has only a user name, it returns that name,
// because package indexes and Git hosts accept a token there.
func urlCredentials(text string) (values []string) {
	for word := range strings.FieldsSeq(text) {
		_, rest, _ := strings.Cut(word, "://")
		authority, _, _ := strings.Cut(rest, "/")
		if at := strings.LastIndexByte(authority, '@'); at >= 0 {
			user, password, _ := strings.Cut(authority[:at], ":")
			values = append(values, cmp.Or(password, user))
		}
	}
	return values
}

// withEscapedVariants returns the values together with other forms in which they may appear. An error message may
// escape a value, or repeat only one of its lines.
func withEscapedVariants(values []string) []string {
	for _, value := range values {
		quoted := strconv.Quote(value)
		values = append(values, quoted[1:len(quoted)-1], strings.ReplaceAll(value, `\`, `\\`))
		for line := range strings.Lines(value) {
			values = append(values, strings.TrimSpace(line))
		}
	}
	return values
}

// Union returns the union of two lists.
func (s Secrets) Union(more Secrets) Secrets {
	values := slices.DeleteFunc(slices.Concat(s, more), func(v string) bool { return len(v) < minSecretBytes })
	slices.SortFunc(values, func(a, b string) int { return cmp.Or(len(b)-len(a), cmp.Compare(a, b)) })
	return slices.Compact(values)
}

// RedactExactMatches hides each complete occurrence of a secret, but not a truncated one. Workers use it for their own
// secrets. If they also hid a secret's prefix, a job could guess the secret letter by letter, by checking which guesses
// get hidden.
func (s Secrets) RedactExactMatches(text string) string {
	for _, value := range s {
		text = strings.ReplaceAll(text, value, Placeholder)
	}
	return text
}

// MaxLength returns the length of the longest value, in bytes.
func (s Secrets) MaxLength() int { return len(cmp.Or(s...)) }

// Redact returns a text with its secrets and passwords hidden.
func (s Secrets) Redact(text string) string { return redactPasswords(s.redactKnownSecrets(text)) }

// passwordLookaheadBytes is how far RedactAndTruncate looks past its limit for the end of a password, in bytes.
const passwordLookaheadBytes = 256

// RedactAndTruncate is like Redact, but shortens the result to at most `limit` bytes. A shortened text ends with an
// ellipsis.
func (s Secrets) RedactAndTruncate(text string, limit int) (_ string, cut bool) {
	text = s.redactKnownSecrets(text)

	// The patterns are slow, so drop the text that can't be shown anyway. Keep enough to recognize a password that
	// straddles the limit.
	cut = len(text)-passwordLookaheadBytes > limit
	if cut {
		text = text[:limit+passwordLookaheadBytes]
	}
	text = redactPasswords(text)

	if !cut && len(text) <= limit {
		return text, false
	}
	return protocol.Truncate(text, limit-len(ellipsis)) + ellipsis, true
}

// redactKnownSecrets hides the values in s, both where they are complete and where truncation has cut through them.
func (s Secrets) redactKnownSecrets(text string) string {
	text = s.RedactExactMatches(text)
	if len(s) == 0 || len(text) < minPartialSecretBytes {
		return text
	}
	parts := strings.Split(text, ellipsis)
	for i, part := range parts {
		parts[i] = s.redactTruncatedSecrets(part)
	}
	return strings.Join(parts, ellipsis)
}

// redactTruncatedSecrets hides a truncated secret at either end of a text. Secrets get truncated because workers
// shorten errors and program output before these texts are redacted.
func (s Secrets) redactTruncatedSecrets(text string) string {
	for _, value := range s {
		if len(value) <= minPartialSecretBytes {
			break // the remaining secrets are no longer than this one
		}

		head := value[:minPartialSecretBytes]
		if i := strings.LastIndex(text, head); i >= 0 && strings.HasPrefix(value, text[i:]) {
			text = text[:i] + Placeholder
		}
		tail := value[len(value)-minPartialSecretBytes:]
		if i := strings.Index(text, tail); i >= 0 && strings.HasSuffix(value, text[:i+minPartialSecretBytes]) {
			text = Placeholder + text[i+minPartialSecretBytes:]
		}
	}
	return text
}

// AppearIn reports whether data contains any of the secrets.
func (s Secrets) AppearIn(data []byte) bool {
	return slices.ContainsFunc(s, func(value string) bool { return bytes.Contains(data, []byte(value)) })
}
