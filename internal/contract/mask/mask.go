// Package mask prepares a job's messages for display: it hides secrets, and shortens long texts and
// lists. It guards against accidents, such as a token in a saved report. It doesn't decide who may
// see a job.
package mask

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// Hidden stands in place of a secret.
const Hidden = "(hidden)"

// minSecret is the minimum length of a value that is hidden in texts. Shorter values, such as "1" or "true", occur
// by chance.
const minSecret = 6

// minPart is how many bytes of a truncated secret must be present for it to be recognized and hidden.
const minPart = 10

// ellipsis marks where a text was cut.
const ellipsis = "…"

// Secrets lists the values of one job that must not be shown, longest first. Even a nil Secrets is useful: it
// still hides passwords that are written in a common syntax, and the values in a message's `env` fields.
type Secrets []string

// Of returns a job's secrets: the values of its environment variables, the credentials in its requirements, and any
// secret of its output.
func Of(spec *pb.JobSpec) Secrets {
	var values []string
	for _, stage := range jobspec.Stages(spec) {
		values = slices.AppendSeq(values, maps.Values(stage.GetCommandOptions().GetEnv()))
		values = slices.AppendSeq(values, maps.Values(stage.GetPythonOptions().GetEnv()))
		values = append(values, urlCredentials(stage.GetPythonOptions().GetRequirements())...)
	}
	return Secrets{endpoint.OutputOf(spec.GetSink()).Secret}.With(spellings(values))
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

// spellings returns the values together with other forms in which they may appear. An error message may escape a
// value, or repeat only one of its lines.
func spellings(values []string) []string {
	for _, value := range values {
		quoted := strconv.Quote(value)
		values = append(values, quoted[1:len(quoted)-1], strings.ReplaceAll(value, `\`, `\\`))
		for line := range strings.Lines(value) {
			values = append(values, strings.TrimSpace(line))
		}
	}
	return values
}

// With returns the union of two lists.
func (s Secrets) With(more Secrets) Secrets {
	values := slices.DeleteFunc(slices.Concat(s, more), func(v string) bool { return len(v) < minSecret })
	slices.SortFunc(values, func(a, b string) int { return cmp.Or(len(b)-len(a), cmp.Compare(a, b)) })
	return slices.Compact(values)
}

// Whole hides each complete occurrence of a secret, but not a truncated one. Workers use it for their own secrets.
// If they also hid a secret's prefix, a job could guess the secret letter by letter, by checking which guesses get
// hidden.
func (s Secrets) Whole(text string) string {
	for _, value := range s {
		text = strings.ReplaceAll(text, value, Hidden)
	}
	return text
}

// Longest returns the length of the longest value, in bytes.
func (s Secrets) Longest() int { return len(cmp.Or(s...)) }

// Text returns a text with its secrets and passwords hidden.
func (s Secrets) Text(text string) string { return withoutPasswords(s.withoutValues(text)) }

// maxPassword is how far Start looks past its limit for the end of a password, in bytes.
const maxPassword = 256

// Start is like Text, but shortens the result to at most `limit` bytes. A shortened text ends with an ellipsis.
func (s Secrets) Start(text string, limit int) (_ string, cut bool) {
	text = s.withoutValues(text)
	cut = len(text)-maxPassword > limit
	if cut {
		text = text[:limit+maxPassword]
	}
	text = withoutPasswords(text)
	if !cut && len(text) <= limit {
		return text, false
	}
	return protocol.Clip(text, limit-len(ellipsis)) + ellipsis, true
}

func (s Secrets) withoutValues(text string) string {
	text = s.Whole(text)
	if len(s) == 0 || len(text) < minPart {
		return text
	}
	parts := strings.Split(text, ellipsis)
	for i, part := range parts {
		parts[i] = s.withoutCutValues(part)
	}
	return strings.Join(parts, ellipsis)
}

// withoutCutValues hides a truncated secret at either end of a text. Secrets get truncated because workers shorten
// errors and program output before these texts are masked.
func (s Secrets) withoutCutValues(text string) string {
	for _, value := range s {
		if len(value) <= minPart {
			break
		}
		if i := strings.LastIndex(text, value[:minPart]); i >= 0 && strings.HasPrefix(value, text[i:]) {
			text = text[:i] + Hidden
		}
		if i := strings.Index(text, value[len(value)-minPart:]); i >= 0 && strings.HasSuffix(value, text[:i+minPart]) {
			text = Hidden + text[i+minPart:]
		}
	}
	return text
}

// In reports whether data contains any of the secrets.
func (s Secrets) In(data []byte) bool {
	return slices.ContainsFunc(s, func(value string) bool { return bytes.Contains(data, []byte(value)) })
}
