package iceberg

import (
	"cmp"
	"context"
	"regexp"
	"slices"
	"strconv"
	"sync"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
)

// This file detects a stale version hint. A table in a folder is read at the metadata file that version-hint.text
// names, but a writer that commits through a catalog doesn't update the hint. The job would then silently read old
// rows, so the source looks for a newer metadata file, and fails if there is one.

// metadataVersionPattern matches the two ways to number metadata files: v3.metadata.json without a catalog, and
// 00003-UUID.metadata.json with one.
var metadataVersionPattern = sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(`^(v?)([0-9]{1,18})[-.]`) })

// FindUnhintedMetadataFile is like findNewerMetadataFile, for the file to which a table's version hint has led. It
// returns "" if the hint leads to another file by now, because a writer that maintains the hint has just committed.
func FindUnhintedMetadataFile(ctx context.Context, storage lake.Storage, hinted string) (string, error) {
	newer, err := findNewerMetadataFile(ctx, storage, hinted)
	if newer == "" {
		return "", err
	}
	current, err := loadFromVersionHint(ctx, storage, location.Dir(location.Dir(hinted)))
	if err != nil || current.hintedMetadataPath != hinted {
		return "", err
	}
	return newer, nil
}

// findNewerMetadataFile returns the path of the newest metadata file beside the given one, or "" if none is newer than
// that one. The newer file may belong to a failed commit, so only the user can decide to read it.
func findNewerMetadataFile(ctx context.Context, storage lake.Storage, path string) (string, error) {
	var others []lake.DirEntry
	var hinted lake.DirEntry
	for entry, err := range storage.List(ctx, location.Dir(path), "") {
		switch {
		case err != nil:
			return "", err
		case entry.Name == location.Base(path):
			hinted = entry
		case isMetadataFile(entry.Name) && metadataVersionPattern().MatchString(entry.Name):
			others = append(others, entry)
		}
	}
	if len(others) == 0 {
		return "", nil
	}

	if highest := slices.MaxFunc(others, compareMetadataVersions); compareMetadataVersions(highest, hinted) > 0 {
		return location.Join(location.Dir(path), highest.Name), nil
	}

	// A table that was dropped and created again counts from 0, so its files have lower numbers.
	latest := slices.MaxFunc(others, func(a, b lake.DirEntry) int {
		return cmp.Or(a.ModifiedAt.Compare(b.ModifiedAt), compareMetadataVersions(a, b))
	})
	other := location.Join(location.Dir(path), latest.Name)
	if !latest.ModifiedAt.Before(hinted.ModifiedAt) && isRecreatedTable(ctx, storage, other, path) {
		return other, nil
	}
	return "", nil
}

// isRecreatedTable reports whether a metadata file belongs to another table than the hinted file, and was written
// later. It reports false if it can't read the files, because a failed commit may leave a damaged one.
func isRecreatedTable(ctx context.Context, storage lake.Storage, path, hinted string) bool {
	other, err := loadMetadataFile(ctx, storage, path)
	if err != nil {
		return false
	}
	own, err := loadMetadataFile(ctx, storage, hinted)
	return err == nil && other.tableID() != own.tableID() && other.UpdatedAtMillis > own.UpdatedAtMillis
}

// compareMetadataVersions orders two metadata files by their numbers. Files that are not numbered in the same way are
// ordered by their times, because a catalog that takes a table over counts from 0 again.
func compareMetadataVersions(a, b lake.DirEntry) int {
	first := metadataVersionPattern().FindStringSubmatch(a.Name)
	second := metadataVersionPattern().FindStringSubmatch(b.Name)
	// Group 1 is the prefix "v", which tells the two numberings apart, and group 2 is the number.
	if first == nil || second == nil || first[1] != second[1] {
		return a.ModifiedAt.Compare(b.ModifiedAt)
	}

	number := func(digits string) int64 {
		n, _ := strconv.ParseInt(digits, 10, 64) // can't fail: there are at most 18 digits
		return n
	}
	return cmp.Compare(number(first[2]), number(second[2]))
}
