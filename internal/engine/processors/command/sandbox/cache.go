package sandbox

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/millrace/millrace/internal/base/fileperm"
)

// Each program's home folder is temporary, so a library that downloads a model to ~/.cache would do so for every
// process. To avoid that, ~/.cache is a link to a persistent folder. Each user has a separate one, so that nobody can
// plant files for another user's programs.

// ForUser returns the isolator for one user's programs. These programs get the user's cache folder. If gpus is not
// empty, they also get what CUDA needs.
func (iso *Isolator) ForUser(user string, gpus []string) *Isolator {
	if iso == nil {
		return nil
	}

	forUser := *iso
	forUser.user = user
	if len(gpus) > 0 {
		forUser.grantGPUAccess()
	}
	if iso.CacheDir != "" {
		forUser.userCacheDir = filepath.Join(iso.CacheDir, fmt.Sprintf("%.16x", sha256.Sum256([]byte(user))))
		forUser.dataMountArgs = slices.Concat(forUser.dataMountArgs, []string{"--bind", forUser.userCacheDir, forUser.userCacheDir})
	}
	return &forUser
}

// User returns the user that was passed to ForUser. It returns "" for a nil Isolator.
func (iso *Isolator) User() string {
	if iso == nil {
		return ""
	}
	return iso.user
}

// UserCacheDir returns the cache folder of the user that was passed to ForUser, or "" if programs have no cache. That
// user's programs control the folder's content.
func (iso *Isolator) UserCacheDir() string { return iso.userCacheDir }

// initCacheDir creates the folder that contains each user's cache folder. If that fails, programs run without a
// cache.
func (iso *Isolator) initCacheDir() {
	if iso.CacheDir == "" {
		return
	}

	err := os.MkdirAll(iso.CacheDir, 0o700)
	if err == nil {
		_, err = fileperm.StatOwned(iso.CacheDir)
	}
	if err != nil {
		iso.Logger.Warn(NoCacheWarning, "reason", err)
		iso.CacheDir = ""
		return
	}
	iso.CacheDir = resolvePath(iso.CacheDir)
}

// NoCacheWarning is the warning for a cache folder that can't be used.
const NoCacheWarning = "programs have no lasting cache, so each process downloads its models again; choose another --cache-dir"

// symlinkUserCache links ~/.cache to the user's cache folder. It recreates that folder if the operator has deleted it.
func (inst *Instance) symlinkUserCache() error {
	if inst.isolator.userCacheDir == "" {
		return nil
	}
	if err := fileperm.MakePrivateFolder(inst.isolator.userCacheDir); err != nil {
		return fmt.Errorf("make a cache folder in the worker's --cache-dir: %w", err)
	}
	return os.Symlink(inst.isolator.userCacheDir, inst.homeDir.Path(".cache"))
}
