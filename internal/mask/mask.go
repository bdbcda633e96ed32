// Package mask prepares a job's messages for display: it hides secrets, and shortens long texts and
// lists. It guards against accidents, such as a token in a saved report. It doesn't decide who may
// see a job.
package mask

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// Hidden stands in place of a secret.
const Hidden = "(hidden)"

// minSecret is the length of the shortest value that is searched in texts. Shorter ones, such as
// "1" or "true", occur by chance.
const minSecret = 6

// Secrets are the values that must not be shown of one job, the longest first. Even nil hides
// passwords in their usual forms, and the values in lists of environment variables.
type Secrets []string

// Of returns the values of a job's environment variables, and the path of its webhook.
func Of(spec *pb.JobSpec) Secrets {
	var values []string
	for _, stage := range api.Stages(spec) {
		values = slices.AppendSeq(values, maps.Values(stage.GetCommandOptions().GetEnv()))
		values = slices.AppendSeq(values, maps.Values(stage.GetPythonOptions().GetEnv()))
	}
	_, address, _ := strings.Cut(spec.GetSink().GetWebhook().GetUrl(), "://")
	_, path, _ := strings.Cut(address, "/") // chat services put their key there
	values = slices.DeleteFunc(append(values, path), func(v string) bool { return len(v) < minSecret })
	slices.SortFunc(values, func(a, b string) int { return cmp.Or(len(b)-len(a), cmp.Compare(a, b)) })
	return slices.Compact(values)
}

// form is one way to write a password.
type form struct {
	hints   []string       // each match contains one of them; they are much faster to find
	pattern *regexp.Regexp // its groups are the texts before and after the password
}

var forms = sync.OnceValue(func() []form {
	const (
		quoted = `'[^'\n]+'|"[^"\n]+"`
		value  = `(?:` + quoted + `|[^\s'"&;=$({][^\s'"&;]*)` // not a variable or a placeholder
	)
	words := []string{"password", "passwd", "secret", "token", "api_key", "api-key", "apikey", "access_key", "signature"}
	word := `(?:` + strings.Join(words, "|") + `)`
	return []form{
		{[]string{"@"}, regexp.MustCompile(`(://[^\s:/'"]*:)(?:\d+|\d*[^\s'"/\d][^\s'"]*)(@)`)}, // digits and a slash are a port
		{words, regexp.MustCompile(`(?i)(` + word + `=|--[\w-]*` + word + ` +|x-[\w-]*` + word + `: *)` + value)},
		{words, regexp.MustCompile(`(?i)(` + word + `(?: += *|['"]: *))(?:` + quoted + `)`)},
		{[]string{"sig="}, regexp.MustCompile(`([?&]sig=)` + value)},
		{[]string{"authorization"}, regexp.MustCompile(`(?i)(authorization['"]?: *['"]?(?:bearer|basic|token) +)` + value)},
		{[]string{"curl"}, regexp.MustCompile(`( (?:-u|--user) +['"]?[\w.@-]+:)` + value)},
	}
})

// Text returns a text without secrets.
func (s Secrets) Text(text string) string { return withoutPasswords(s.withoutValues(text)) }

// maxPassword is how far Start looks past its limit for the end of a password, in bytes.
const maxPassword = 256

// Start is Text with a limit in bytes. An ellipsis marks a text that was cut.
func (s Secrets) Start(text string, limit int) (_ string, cut bool) {
	const ellipsis = "…"
	text = s.withoutValues(text)
	if cut = len(text)-maxPassword > limit; cut {
		text = text[:limit+maxPassword]
	}
	if text = withoutPasswords(text); !cut && len(text) <= limit {
		return text, false
	}
	return api.Clip(text, limit-len(ellipsis)) + ellipsis, true
}

func (s Secrets) withoutValues(text string) string {
	for _, value := range s {
		text = strings.ReplaceAll(text, value, Hidden)
	}
	return text
}

func withoutPasswords(text string) string {
	if !strings.ContainsAny(text, ":=-") { // each form has one of them
		return text
	}
	lower := strings.ToLower(text)
	for _, f := range forms() {
		if slices.ContainsFunc(f.hints, func(hint string) bool { return strings.Contains(lower, hint) }) {
			text = f.pattern.ReplaceAllString(text, "${1}"+Hidden+"${2}")
		}
	}
	return text
}

// isSecretName reports whether an argument or a flag of this name takes a password.
func isSecretName(name string) bool {
	return strings.HasSuffix(withoutPasswords(name+"=x"), "="+Hidden)
}
