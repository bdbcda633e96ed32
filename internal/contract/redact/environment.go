package redact

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
)

// ProcessEnvSecrets returns the secrets in this process's environment.
var ProcessEnvSecrets = sync.OnceValue(func() Secrets { return SecretsFromEnv(os.Environ()) })

// SecretsFromEnv returns the values of the environment variables whose names suggest a secret. Each entry of the
// argument has the form NAME=VALUE.
func SecretsFromEnv(environment []string) Secrets {
	var values []string
	for _, entry := range environment {
		if name, value, _ := strings.Cut(entry, "="); isSecretEnvVariable(name, value) && !isExistingAbsolutePath(value) {
			values = append(values, value)
		}
	}
	return Secrets(nil).Union(withEscapedVariants(values))
}

// These lists are matched against the words of a variable's name, which are separated by underscores.
var (
	// secretNameWords mark a variable as secret. They are checked in addition to isSecretName.
	secretNameWords = []string{"pass", "sshpass", "pw", "pat", "jwt", "credentials", "cookie", "dsn"}
	// ambiguousNameWords mark a variable as secret only if its value looks random. They also occur in ordinary settings,
	// such as SORT_KEY=customer_id.
	ambiguousNameWords = []string{"key", "keys", "auth", "webhook"}
	// nonSecretLastWords mark a variable as not secret if they end its name. For example, TOKEN_FILE holds a path and
	// not a token.
	nonSecretLastWords = []string{"file", "path", "dir", "sock", "id", "name", "user", "username", "type", "mode", "host", "endpoint",
		"limit", "ttl"}
)

// isSecretEnvVariable guesses whether a variable holds a secret, mainly from the words of its name.
func isSecretEnvVariable(name, value string) bool {
	words := strings.Split(strings.ToLower(name), "_")
	// Don't treat a dummy value such as "password" as a secret. Hiding that word would turn "password=abc" into
	// "(hidden)=abc", and the real password would no longer be recognized.
	isDummy := slices.Contains(secretNameSuffixes, value)
	if isDummy || slices.Contains(nonSecretLastWords, words[len(words)-1]) {
		return false
	}

	return isSecretName(name) || slices.ContainsFunc(words, func(word string) bool {
		isSecretWord := isSecretName(word) || slices.Contains(secretNameWords, word)
		return isSecretWord || slices.Contains(ambiguousNameWords, word) && looksRandom(value)
	})
}

// isExistingAbsolutePath reports whether a value is the absolute path of an existing file. A leading slash is not
// enough, because a base64 key may also begin with one.
func isExistingAbsolutePath(value string) bool {
	if !filepath.IsAbs(value) {
		return false
	}
	_, err := os.Lstat(value)
	return err == nil
}
