package box

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
)

// For returns the box for one user's programs. These programs get the user's cache folder. If gpus is not empty,
// they also get the GPUs' device files.
func (b *Box) For(user string, gpus []string) *Box {
	if b == nil {
		return nil
	}
	own := *b
	own.user = user
	if len(gpus) > 0 {
		own.data = slices.Concat(own.data, readable(gpu.Files()))
	}
	if b.Cache != "" {
		own.cache = filepath.Join(b.Cache, fmt.Sprintf("%.16x", sha256.Sum256([]byte(user))))
		own.data = slices.Concat(own.data, []string{"--bind", own.cache, own.cache})
	}
	return &own
}

// User returns the user that was passed to For. It returns "" for a nil Box.
func (b *Box) User() string {
	if b == nil {
		return ""
	}
	return b.user
}

// UserCache returns the cache folder of the user that was passed to For, or "" if programs have no cache. That user's
// programs control the folder's content.
func (b *Box) UserCache() string { return b.cache }

// openCache creates the folder that contains each user's cache folder. If that fails, programs run without a
// cache.
func (b *Box) openCache() {
	if b.Cache == "" {
		return
	}
	err := os.MkdirAll(b.Cache, 0o700)
	if err == nil {
		_, err = private.Stat(b.Cache)
	}
	if err != nil {
		b.Logger.Warn(NoCache, "reason", err)
		b.Cache = ""
		return
	}
	b.Cache = resolved(b.Cache)
}

// NoCache is the warning for a cache folder that can't be used.
const NoCache = "programs have no lasting cache, so each process downloads its models again; choose another --cache-dir"

// linkCache links ~/.cache to the user's cache folder. It recreates that folder if the operator has deleted it.
func (c *Cell) linkCache() error {
	if c.box.cache == "" {
		return nil
	}
	if err := private.MakeFolder(c.box.cache); err != nil {
		return fmt.Errorf("make a cache folder in the worker's --cache-dir: %w", err)
	}
	return os.Symlink(c.box.cache, c.home.Path(".cache"))
}
