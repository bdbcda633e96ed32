package sink

import (
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// A commit list comes from another worker, which may be compromised. The checks in this file run before the list is
// applied, so that a forged list can neither reach outside the output folder nor remove files that the job must keep.

// verifyAddsAndRemovals checks a commit list, which may come from another worker. The list may add only files that are
// named as this job names its files. It may remove only files that the job overwrites.
func (l *folderLayout) verifyAddsAndRemovals(list *workpb.CommitList) error {
	if m := l.bookmarkDraft.GetMarker(); l.bookmarkDraft != nil && bookmark.ParseMarker(bookmark.FormatMarker(m)) == nil {
		return l.forgedCommitError(markerFileName(m))
	}

	for i, file := range list.GetFiles() {
		if staged := file.GetAside(); !isSinglePathElement(staged) {
			return l.forgedCommitError(staged)
		}
		name := file.GetName()
		isNumbered := filepath.Base(name) == l.partFileName(i, len(list.GetFiles())) &&
			l.isPartitionFolder(filepath.Dir(name), l.mode.sharesFolder())
		isValid := isCleanLocalPath(name) && checkOutputName(name, "") == nil
		if !isValid || l.namePattern == "" && !isNumbered {
			return l.forgedCommitError(name)
		}
	}

	isInNewPartition := l.inSamePartitionFunc(list.GetFiles())
	for _, raw := range list.GetRemove() {
		if !l.isReplacedOwnFile(string(raw)) && !l.writeModeAllowsRemoval(string(raw), isInNewPartition) {
			return l.forgedCommitError(string(raw))
		}
	}
	return nil
}

// writeModeAllowsRemoval reports whether the commit may remove an entry that another job may have written.
func (l *folderLayout) writeModeAllowsRemoval(name string, isInNewPartition func(name string) bool) bool {
	if l.isResultIncomplete && name == SuccessFileName {
		return true
	}
	switch l.mode {
	case modeRequireEmpty:
		return name == SuccessFileName || strings.HasPrefix(name, l.stagingFolderName()+".") || isAdoptionMarker(name)
	case modeOverwritePartitions:
		return name == SuccessFileName || isInNewPartition(name)
	}
	return l.mode == modeOverwrite
}

// verifyCommitList calls verifyAddsAndRemovals. It also refuses a list that removes a path outside the folder.
func (f *DiskFolder) verifyCommitList(list *workpb.CommitList) error {
	for _, raw := range list.GetRemove() {
		if name := string(raw); !isCleanLocalPath(name) || f.hasSymlinkParent(name) {
			return f.forgedCommitError(name)
		}
	}
	return f.verifyAddsAndRemovals(list)
}

// isSinglePathElement reports whether a name is a single path element, and so names a direct entry of a folder.
func isSinglePathElement(name string) bool {
	return isCleanLocalPath(name) && name == filepath.Base(name)
}

// isCleanLocalPath reports whether a name is a clean path inside a folder.
func isCleanLocalPath(name string) bool {
	return name != "." && filepath.IsLocal(name) && name == filepath.Clean(name)
}

// hasSymlinkParent reports whether any parent folder of name is a symbolic link.
func (f *DiskFolder) hasSymlinkParent(name string) bool {
	for dir := filepath.Dir(name); dir != "."; dir = filepath.Dir(dir) {
		if f.isSymlink(filepath.Join(f.path, dir)) {
			return true
		}
	}
	return false
}

func (f *DiskFolder) isSymlink(path string) bool {
	info, err := f.fsys.Lstat(path)
	return err == nil && info.Mode()&fs.ModeSymlink != 0
}

// forgedCommitError returns the failure for a name that no correct worker would have produced.
func (l *folderLayout) forgedCommitError(name string) error {
	return processor.Fatal("the commit to %s may not touch %q: tell the operator, because a worker may be compromised", l.path, name)
}
