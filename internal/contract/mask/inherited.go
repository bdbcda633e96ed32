package mask

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
)

// Own returns the secrets in this process's environment.
var Own = sync.OnceValue(func() Secrets { return Inherited(os.Environ()) })

// Inherited returns the values of the environment variables whose names suggest a secret. Each entry of the
// argument has the form NAME=VALUE.
func Inherited(environment []string) Secrets {
	var values []string
	for _, entry := range environment {
		if name, value, _ := strings.Cut(entry, "="); holdsSecret(name, value) && !isFile(value) {
			values = append(values, value)
		}
	}
	return Secrets(nil).With(spellings(values))
}

// These lists are matched against the words of a variable's name, which are separated by underscores.
var (
	// secretWords mark a variable as secret. They are checked in addition to isSecretName.
	secretWords = []string{"pass", "sshpass", "pw", "pat", "jwt", "credentials", "cookie", "dsn"}
	// vagueWords mark a variable as secret only if its value looks random. They also occur in ordinary settings,
	// such as SORT_KEY=customer_id.
	vagueWords = []string{"key", "keys", "auth", "webhook"}
	// settingWords mark a variable as not secret if they end its name. For example, TOKEN_FILE holds a path and
	// not a token.
	settingWords = []string{"file", "path", "dir", "sock", "id", "name", "user", "username", "type", "mode", "host", "endpoint", "limit", "ttl"}
)

func holdsSecret(name, value string) bool {
	words := strings.Split(strings.ToLower(name), "_")
	// Don't treat a dummy value such as "password" as a secret. Hiding that word would turn "password=abc" into
	// "(hidden)=abc", and the real password would no longer be recognized.
	isDummy := slices.Contains(secretEndings, value)
	if isDummy || slices.Contains(settingWords, words[len(words)-1]) {
		return false
	}
	return isSecretName(name) || slices.ContainsFunc(words, func(word string) bool {
		return isSecretName(word) || slices.Contains(secretWords, word) || slices.Contains(vagueWords, word) && looksRandom(value)
	})
}

// isFile reports whether a value is the absolute path of an existing file. A leading slash is not enough, because
// a base64 key may also begin with one.
func isFile(value string) bool {
	if !filepath.IsAbs(value) {
		return false
	}
	_, err := os.Lstat(value)
	return err == nil
}
