package sandbox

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

// checkSecretsHidden returns an error that names each secret that programs can see, and says how to hide it.
func (iso *Isolator) checkSecretsHidden() (err error) {
	if !iso.IsSandboxed() {
		return nil
	}

	folders := []Secret{{"temporary folder (--temp-dir)", iso.TempDir}, {"cache folder (--cache-dir)", iso.CacheDir}}
	if _, err := os.Stat(workerConfigDir); err == nil {
		folders = append(folders, Secret{"configuration folder", workerConfigDir})
	}

	if iso.HasTokenOnCommandLine && iso.level == LevelLandlock {
		err = errors.New("programs can read the worker's token, because the Landlock sandbox doesn't hide command lines: " +
			"give --token the path of a file, or set MILLRACE_TOKEN")
	}
	for _, secret := range iso.Secrets {
		err = errors.Join(err, iso.checkSecretHidden(secret, workerConfigDir))
	}
	for _, secret := range folders {
		err = errors.Join(err, iso.checkSecretHidden(secret, "/var/lib/millrace"))
	}
	return err
}

// checkSecretHidden returns an error if programs can see the secret. The error recommends moving it to suggestedDir.
func (iso *Isolator) checkSecretHidden(secret Secret, suggestedDir string) error {
	path := resolvePath(secret.Path)
	if isInEtcCopy(path) {
		return fmt.Errorf("every user's programs can read the worker's %s at %s: run chmod o-r on it, or move it to %s",
			secret.What, path, suggestedDir)
	}
	if i := slices.IndexFunc(iso.visiblePaths, func(folder string) bool { return containsPath(folder, path) }); i >= 0 {
		return fmt.Errorf("programs can read the worker's %s, because %s is in %s, which the sandbox shows: "+
			"move it to a folder outside the data roots and --allow-read, such as %s", secret.What, path, iso.visiblePaths[i], suggestedDir)
	}
	return nil
}
