package redact

import (
	"regexp"
	"slices"
	"strings"
	"sync"
)

// This file hides passwords whose values are unknown, by recognizing the syntax around them, as in "password=…",
// "Authorization: Bearer …" or "user:…@host". The patterns also accept an ellipsis in place of a closing quote or an @,
// because the text may have been truncated in the middle of a password.

// secretNameSuffixes are name suffixes that show that a variable, flag or header holds a password.
var secretNameSuffixes = []string{
	"password", "passwd", "secret", "token", "api_key", "api-key", "apikey", "access_key", "access-key", "secret_key", "secret-key",
	"private_key", "accountkey", "subscription-key", "passphrase", "_pwd", "signature",
}

// isSecretName reports whether a variable, an argument or a flag of this name takes a password.
func isSecretName(name string) bool {
	name = strings.ToLower(name)
	return slices.ContainsFunc(secretNameSuffixes, func(ending string) bool { return strings.HasSuffix(name, ending) })
}

// looksRandom reports whether a text looks like a generated key, and not like words or a date. It looks for a run
// without separators that is either long, or mixes digits with other characters.
func looksRandom(text string) bool {
	const shortRun, longRun = 8, 20
	runs := strings.FieldsFunc(text, func(c rune) bool { return strings.ContainsRune(" _-./:,=", c) })
	return slices.ContainsFunc(runs, func(run string) bool {
		mixed := strings.ContainsAny(run, "0123456789") && strings.Trim(run, "0123456789") != ""
		return len(run) >= longRun || len(run) >= shortRun && mixed
	})
}

// passwordSyntax describes one syntax in which a password can appear in text.
type passwordSyntax struct {
	// prefilterSubstrings are substrings, one of which occurs in every match. They are searched for first, because that
	// is much faster than the pattern.
	prefilterSubstrings []string
	pattern             func() *regexp.Regexp // the pattern's capture group is the password
	requiresRandomValue bool                  // harmless text can match too, so hide a match only if it looks random
}

var passwordSyntaxes = sync.OnceValue(func() []passwordSyntax {
	const (
		quoted = `'[^'\n]+['…]|\\?"[^"\n]+["…]`
		value  = `(` + quoted + `|[^\s'"&;=$({][^\s'"&;]*)` // a literal value; excludes shell variables and placeholders
		colon  = `\\?['"]?: *\\?['"]?`                      // the colon after a header's name or a dictionary's key
	)
	words := secretNameSuffixes
	word := `(?:` + strings.Join(secretNameSuffixes, "|") + `)`
	// The keys of well-known services begin with these prefixes.
	prefixes := "sk- sk_live_ sk_test_ rk_live_ gsk_ hf_ ghp_ gho_ ghs_ ghu_ ghr_ github_pat_ glpat- xoxb- xoxp- xapp- npm_ pypi- AKIA ASIA AIza"
	hints := strings.Fields

	// Compile each pattern on first use. Every run redacts the journal that it saves, but most runs need none of the
	// patterns.
	re := func(pattern string) func() *regexp.Regexp {
		return sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(pattern) })
	}

	return []passwordSyntax{
		// This matches a password in a URL. Digits followed by a slash are a port, and not a password.
		{prefilterSubstrings: hints("@ …"), pattern: re(`://[^\s:/'"]*:(\d+|\d*[^\s'"/\d][^\s'"]*)[@…]`)},
		// password=x, --password x, X-Api-Key: x
		{prefilterSubstrings: words,
			pattern: re(`(?i)(?:` + word + `=|--[\w-]*` + word + ` +|(?:\w-[\w-]*` + word + `|api[-_]?key|subscription-key): *)` + value)},
		// password = "x" in source code, or "password": "x" in JSON
		{prefilterSubstrings: words, pattern: re(`(?i)` + word + `(?:(?:['"]\]|: *str)? += *|['"]: *)(` + quoted + `)`)},
		// Signed URLs, HTTP headers, and the flags of well-known programs.
		{prefilterSubstrings: hints("sig= key="), pattern: re(`[?&](?:sig|key)=` + value)},
		{prefilterSubstrings: hints("authorization"),
			pattern: re(`(?i)authorization` + colon + `(?:bearer|basic|token|bot|[\w-]*key) +` + value)},
		{prefilterSubstrings: hints("cookie"), pattern: re(`(?i)cookie` + colon + `([\w.-]+=[^\n'"$({](?:[^\n'"]*[^\n'"\\])?)`)},
		{prefilterSubstrings: hints("curl"), pattern: re(` (?:(?:-u|--user) +['"]?[\w.@-]+:|(?:-b|--cookie) +['"]?[\w.-]+=)` + value)},
		{prefilterSubstrings: hints("mysql mariadb"), pattern: re(`\b(?:mysql|mariadb)[^\n|&]*? ['"]?-p` + value)},
		{prefilterSubstrings: hints("sshpass redis-cli"), pattern: re(`(?:sshpass +-p *|redis-cli[^\n|&;]*? -a +)` + value)},
		// Keys that are recognizable by their own format.
		{prefilterSubstrings: hints("-----begin"), pattern: re(`PRIVATE KEY-----\s*([\w+/=\\][\w+/=\\\s]{20,})`)},
		{prefilterSubstrings: hints("eyj"), pattern: re(`\b(eyJ[\w-]{8,}\.eyJ[\w.-]+)`)}, // a JSON web token
		{prefilterSubstrings: hints("sk-"), pattern: re(`(?i)key *= *\\?['"]?(sk-[\w-]+)`)},
		{prefilterSubstrings: hints(strings.ToLower(prefixes)),
			pattern: re(`\b((?:` + strings.ReplaceAll(prefixes, " ", "|") + `)(?:[\w-]{16,}|[\w-]+…))`), requiresRandomValue: true},
		// Any random-looking value after a name that may be harmless, such as SORT_KEY.
		{prefilterSubstrings: append(hints("key bearer authorization cookie"), words...), requiresRandomValue: true,
			pattern: re(`(?:KEY(?:['"]\]|: *str)? *= *\\?['"]?|(?i:bearer +|(?:authorization|cookie|-key|` + word + `)` + colon + `))([\w+/=.-]{12,})`)},
	}
})

// minPrefixedKeyBytes is the length of the shortest key that is recognized by its prefix alone.
const minPrefixedKeyBytes = 19

func redactPasswords(text string) string {
	if len(text) < minPrefixedKeyBytes && !strings.ContainsAny(text, ":=-") { // fast path for most texts, which no syntax can match
		return text
	}

	lower := strings.ToLower(text)
	for _, syntax := range passwordSyntaxes() {
		if slices.ContainsFunc(syntax.prefilterSubstrings, func(hint string) bool { return strings.Contains(lower, hint) }) {
			text = syntax.redactMatches(text)
		}
	}
	return text
}

// redactMatches replaces the capture group of each match with Placeholder.
func (s passwordSyntax) redactMatches(text string) string {
	var shown strings.Builder
	done := 0
	for _, match := range s.pattern().FindAllStringSubmatchIndex(text, -1) {
		if from, to := match[2], match[3]; !s.requiresRandomValue || looksRandom(text[from:to]) {
			shown.WriteString(text[done:from] + Placeholder)
			done = to
		}
	}
	return shown.String() + text[done:]
}
