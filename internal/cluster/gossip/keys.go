package gossip

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/memberlist"
)

// This file keeps a keyring in sync with a key file, so that keys can be rotated without a restart. ReloadOnChange
// polls the file, loadIfChanged parses it if its content has changed, and replaceKeys updates the keyring while other
// goroutines are using it. The package comment describes the file's format and the steps of a rotation.

const (
	maxKeys          = 16 // the maximum number of keys in a key file
	keyCheckInterval = time.Second
	// groupOrOtherAccess are the permission bits that give other users access to a file.
	groupOrOtherAccess = 0o077
)

// KeyFile is a file of keys, one per line, that can change while the process runs.
type KeyFile struct {
	purposeLabel        string // "gossip" or "lease", for messages
	path                string // empty for keys in memory
	readContent         func() ([]byte, error)
	keyring             *memberlist.Keyring
	logger              *slog.Logger
	lastContentAndError string // the content and the error of the last read
}

// OpenKeyFile reads a key file. The purpose names the file in messages.
func OpenKeyFile(purpose, path string, log *slog.Logger) (*KeyFile, error) {
	return newKeyFile(purpose, path, func() ([]byte, error) { return os.ReadFile(path) }, log)
}

// NewInMemoryKeyFile is like OpenKeyFile for keys that are not on disk, and never change.
func NewInMemoryKeyFile(purpose string, content []byte, log *slog.Logger) (*KeyFile, error) {
	return newKeyFile(purpose, "", func() ([]byte, error) { return content, nil }, log)
}

func newKeyFile(purpose, path string, read func() ([]byte, error), log *slog.Logger) (*KeyFile, error) {
	f := &KeyFile{purposeLabel: purpose, path: path, readContent: read, keyring: &memberlist.Keyring{}, logger: log}
	if _, err := f.loadIfChanged(); err != nil {
		return nil, fmt.Errorf("%s key file %s: %w", purpose, path, err)
	}
	return f, nil
}

// Keys returns the current keys. The first key in the file comes first. Keys is safe for concurrent use.
func (f *KeyFile) Keys() [][]byte { return f.keyring.GetKeys() }

// ReloadOnChange reloads the file whenever it changes, until ctx ends.
func (f *KeyFile) ReloadOnChange(ctx context.Context) {
	tick := time.NewTicker(keyCheckInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			f.reloadAndLog()
		case <-ctx.Done():
			return
		}
	}
}

// reloadAndLog reloads the file. If the file is invalid, the old keys stay in use.
func (f *KeyFile) reloadAndLog() {
	if info, err := os.Stat(f.path); err == nil && !info.Mode().IsRegular() {
		return // don't reload from a pipe, which can be read only once
	}

	changed, err := f.loadIfChanged()
	switch {
	case changed && err != nil:
		f.logger.Error(f.purposeLabel+" keys not changed", "file", f.path, "error", err)
	case changed:
		f.logger.Info(f.purposeLabel+" keys changed", "file", f.path, "keys", len(f.Keys()))
	}
}

// loadIfChanged installs the file's keys if the file has changed. It detects changes by comparing the content, because
// reordering the keys doesn't change the size, and on some file systems may not change the modification time.
func (f *KeyFile) loadIfChanged() (changed bool, err error) {
	text, err := f.readContent()
	result := fmt.Sprint(string(text), err) // includes the error, so that a persistent failure is logged only once
	changed = result != f.lastContentAndError
	f.lastContentAndError = result
	if !changed || err != nil {
		return changed, err
	}

	if info, err := os.Stat(f.path); err == nil && info.Mode().Perm()&groupOrOtherAccess != 0 {
		f.logger.Warn(f.purposeLabel+" key file can be read by others: chmod 600", "file", f.path)
	}

	keys, err := parseKeys(text)
	if err != nil {
		return true, err
	}
	return true, f.replaceKeys(keys)
}

// replaceKeys replaces the keys in the keyring, and makes keys[0] the primary key. It adds the new keys before it
// removes the old ones, so that no valid packet is rejected in between.
func (f *KeyFile) replaceKeys(keys [][]byte) error {
	for _, key := range keys {
		if err := f.keyring.AddKey(key); err != nil {
			return err
		}
	}

	// RemoveKey shifts the keyring in place, which races with decryption unless the removed key is the last one.
	// So first push the obsolete keys to the end, by moving the wanted keys to the front with UseKey. The primary
	// key is moved last.
	for _, key := range slices.Backward(f.keysToMoveToFront(keys)) {
		if err := f.keyring.UseKey(key); err != nil {
			return err
		}
	}

	obsolete := slices.Clone(f.keyring.GetKeys()[len(keys):])
	for _, key := range slices.Backward(obsolete) {
		if err := f.keyring.RemoveKey(key); err != nil {
			return err
		}
	}
	return nil
}

// keysToMoveToFront returns the keys that replaceKeys must move to the front of the keyring. If the obsolete keys are
// already at the end, only the primary key has to move.
func (f *KeyFile) keysToMoveToFront(keys [][]byte) [][]byte {
	isPrimary := func(k []byte) bool { return bytes.Equal(k, keys[0]) }
	secondaryKeys := slices.DeleteFunc(slices.Clone(f.keyring.GetKeys()), isPrimary)
	wantedSecondaryCount := len(keys) - 1
	for i, key := range secondaryKeys {
		if i < wantedSecondaryCount && !containsKey(keys, key) {
			return keys
		}
	}
	return keys[:1]
}

// NewKey returns a random key of 32 bytes, as a line for a key file.
func NewKey() string {
	key := make([]byte, 32)
	rand.Read(key) //nolint:errcheck // it never fails
	return base64.StdEncoding.EncodeToString(key)
}

// parseKeys returns the keys of a key file in order.
func parseKeys(text []byte) ([][]byte, error) {
	var keys [][]byte
	for i, line := range strings.Split(string(text), "\n") {
		lineNumber := i + 1
		line := strings.TrimSpace(line)
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}

		key, err := parseKey(line)
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", lineNumber, err)
		}
		if containsKey(keys, key) {
			return nil, fmt.Errorf("line %d: the same key again", lineNumber)
		}
		keys = append(keys, key)
	}

	switch {
	case len(keys) == 0:
		return nil, errors.New("no key in it: put one on a line, in base64 or hex, of 16, 24 or 32 bytes")
	case len(keys) > maxKeys:
		return nil, fmt.Errorf("%d keys in it: at most %d", len(keys), maxKeys)
	}
	return keys, nil
}

func containsKey(keys [][]byte, key []byte) bool {
	return slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, key) })
}

// parseKey decodes one key. The error doesn't quote the line, which may be a slightly damaged secret key.
func parseKey(line string) ([]byte, error) {
	if key, err := hex.DecodeString(line); err == nil && memberlist.ValidateKey(key) == nil {
		return key, nil
	}

	key, err := base64.StdEncoding.DecodeString(line)
	if err != nil {
		key, err = base64.RawStdEncoding.DecodeString(line)
	}
	if err != nil {
		return nil, errors.New("neither base64 nor hex")
	}
	if memberlist.ValidateKey(key) != nil {
		return nil, fmt.Errorf("a key of %d bytes: it must have 16, 24 or 32", len(key))
	}
	return key, nil
}
