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

// Inherited returns the values of the variables whose names look secret. Each entry is NAME=VALUE.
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
	// secretWords mark a variable as secret, as do the words that isSecretName accepts.
	secretWords = []string{"pass", "sshpass", "pw", "pat", "jwt", "credentials", "cookie", "dsn"}
	// vagueWords also occur in settings, such as SORT_KEY=customer_id.
	vagueWords = []string{"key", "keys", "auth", "webhook"}
	// settingWords end the name of a setting that is about a secret, such as TOKEN_FILE.
	settingWords = []string{"file", "path", "dir", "sock", "id", "name", "user", "username", "type", "mode", "host", "endpoint", "limit", "ttl"}
)

func holdsSecret(name, value string) bool {
	words := strings.Split(strings.ToLower(name), "_")
	// A dummy value such as "password" is not hidden. Other passwords are recognized by that word, so hiding it
	// would reveal them.
	isDummy := slices.Contains(secretEndings, value)
	if isDummy || slices.Contains(settingWords, words[len(words)-1]) {
		return false
	}
	return isSecretName(name) || slices.ContainsFunc(words, func(word string) bool {
		return isSecretName(word) || slices.Contains(secretWords, word) || slices.Contains(vagueWords, word) && looksRandom(value)
	})
}

// isFile reports whether a value is the path of a file. A key in base64 may also begin with a slash.
func isFile(value string) bool {
	if !filepath.IsAbs(value) {
		return false
	}
	_, err := os.Lstat(value)
	return err == nil
}
