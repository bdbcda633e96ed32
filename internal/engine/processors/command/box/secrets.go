package box

import (
	"errors"
	"fmt"
	"os"
	"slices"
)

// Secret is a file or folder of the worker that programs must not see.
type Secret struct {
	// What describes the secret in messages, as in "token file (--token)".
	What string
	// Path is empty if the worker has no such secret.
	Path string
}

// checkSecrets returns an error that names each secret that programs can see, and says how to hide it.
func (b *Box) checkSecrets() (err error) {
	if !b.Sandboxed() {
		return nil
	}
	folders := []Secret{{"temporary folder (--temp-dir)", b.Temp}, {"cache folder (--cache-dir)", b.Cache}}
	if _, err := os.Stat(settings); err == nil {
		folders = append(folders, Secret{"configuration folder", settings})
	}
	for _, secret := range b.Secrets {
		err = errors.Join(err, b.checkSecret(secret, settings))
	}
	for _, secret := range folders {
		err = errors.Join(err, b.checkSecret(secret, "/var/lib/millrace"))
	}
	return err
}

// checkSecret returns an error if programs can see the secret. The error recommends the folder safePlace.
func (b *Box) checkSecret(secret Secret, safePlace string) error {
	path := resolved(secret.Path)
	if isCopied(path) {
		return fmt.Errorf("every user's programs can read the worker's %s at %s: run chmod o-r on it, or move it to %s",
			secret.What, path, safePlace)
	}
	if i := slices.IndexFunc(b.seen, func(folder string) bool { return inside(folder, path) }); i >= 0 {
		return fmt.Errorf("programs can read the worker's %s, because %s is in %s, which the sandbox shows: "+
			"move it to a folder outside the data roots and --allow-read, such as %s", secret.What, path, b.seen[i], safePlace)
	}
	return nil
}
