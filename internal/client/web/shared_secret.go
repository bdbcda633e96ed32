package web

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"regexp"
	"strings"
	"sync"

	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/fileperm"
)

// secretPattern matches a secret that needs no escaping in a URL, and is at least as long as a new one.
var secretPattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^[A-Za-z0-9_-]{26,128}$`) })

const maxSecretFileBytes = 1 << 10

// LoadSecret returns the secret of a SharedSite from a file. If the file is missing, LoadSecret creates it with a
// random secret and mode 600. It refuses a short secret, and another user's file. Errors never quote the content.
func LoadSecret(path string, log *slog.Logger) (string, error) {
	info, err := fileperm.StatOwned(path)
	if errors.Is(err, fs.ErrNotExist) {
		return createSecret(path)
	}
	if err != nil {
		return "", err
	}

	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	text, err := io.ReadAll(io.LimitReader(file, maxSecretFileBytes))
	if err != nil {
		return "", err
	}

	secret := strings.TrimSpace(string(text))
	if !secretPattern().MatchString(secret) {
		return "", fmt.Errorf("%s does not contain a strong secret of 26 to 128 random letters, digits, - or _: "+
			"name a file that doesn't exist, and Millrace creates one", path)
	}
	if info.Mode().Perm()&0o077 != 0 {
		log.Warn("the secret's file can be read by others: chmod 600", "file", path)
	}
	return secret, nil
}

func createSecret(path string) (string, error) {
	secret := rand.Text()
	if err := durable.WriteFile(path, []byte(secret+"\n"), 0o600, durable.FailIfExists); err != nil {
		return "", err
	}
	return secret, nil
}
