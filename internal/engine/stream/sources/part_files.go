package sources

import (
	"context"
	"slices"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// A stream's input may be the output of another job, which may replace its part files by writing new totals or by an
// overwrite. The new files have new names, so they would look like additional records. As in an incremental job, the
// sign of a replacement is that the folder's bookmark marker has another edition, or, without a marker, that all known
// part files of a partition, or of the whole output, are gone.

// partFolder describes a folder that has new part files.
type partFolder struct {
	name         string   // the folder's name for the user
	outputFolder string   // the folder above any partition folders
	outputName   string   // the output folder's name for the user
	editions     []string // the editions in the markers of the output folder
	// isCommitting means that the folder may have both old and new files, so its new files must wait.
	isCommitting bool
}

// checkPartFiles fails if new part files have replaced those that the stream has read, unless the job allows that. It
// returns the new files without the part files of unfinished commits, which later listings find again.
func (t *tailer) checkPartFiles(ctx context.Context, newFiles []newFile, currentPath func(string) string) ([]newFile, error) {
	isNewPart := func(added newFile) bool { return source.IsPartFile(added.path) && added.continuedID == "" }
	folders := map[string]*partFolder{}
	for i, added := range newFiles {
		if !isNewPart(added) {
			continue
		}
		path := location.Dir(added.path)
		if folders[path] == nil {
			folder, err := t.inspectPartFolder(ctx, added)
			if err != nil {
				return nil, err
			}
			folders[path] = folder
		}
		if editions := folders[path].editions; len(editions) > 0 {
			newFiles[i].edition = editions[0]
		}
	}
	if len(folders) == 0 {
		return newFiles, nil
	}

	if name := t.findReplacedFolder(folders, currentPath); name != "" && !t.source.AddsReplacedParts {
		return nil, processor.FatalWithNote(note.InputRebuilt.New("folder", name))
	}
	return slices.DeleteFunc(newFiles, func(added newFile) bool {
		return isNewPart(added) && folders[location.Dir(added.path)].isCommitting
	}), nil
}

// inspectPartFolder describes the folder of a new part file.
func (t *tailer) inspectPartFolder(ctx context.Context, part newFile) (*partFolder, error) {
	options := source.Options{Roots: t.source.DataRoots}
	outputFolders := source.PossibleOutputFolders(part.path)
	folder := &partFolder{name: location.Dir(part.listing.GetName()), outputFolder: outputFolderOf(part.path)}
	folder.outputName = outputFolderOf(part.listing.GetName())
	folder.isCommitting = !t.source.IsFinite && options.HasUnfinishedCommit(ctx, outputFolders)

	for _, path := range outputFolders {
		markers, err := options.ListBookmarkMarkers(ctx, path)
		if err != nil {
			return nil, err
		}
		for _, marker := range markers {
			folder.editions = append(folder.editions, bookmark.ParseMarker(marker).GetEdition())
		}
	}
	return folder, nil
}

// findReplacedFolder returns the name of one of the folders in which the known part files were replaced, or "". If the
// job allows replacements, it also forgets the old editions, so that a later run needs no permission for the same one.
func (t *tailer) findReplacedFolder(folders map[string]*partFolder, currentPath func(string) string) (name string) {
	byOutput := map[string]*partFolder{}
	for _, folder := range folders {
		if !folder.isCommitting {
			byOutput[folder.outputFolder] = folder
		}
	}

	// Both maps have entries only for the folders that have known part files.
	keepsKnownPart := map[*partFolder]bool{}
	outputKeepsKnownPart := map[*partFolder]bool{}
	for id, known := range t.buffer.allKnownFiles().Files {
		known = known.movedBy(currentPath)
		path := known.lastPath()
		output, own := byOutput[outputFolderOf(path)], folders[location.Dir(path)]
		switch {
		case !source.IsPartFile(path) || output == nil:
		case known.Edition != "" && !slices.Contains(output.editions, known.Edition):
			name = output.name
			if t.source.AddsReplacedParts {
				t.buffer.updateKnownFile(id, func(known *KnownFile) { known.Edition = "" })
			}
		case !outputKeepsKnownPart[output] || own != nil && !keepsKnownPart[own]:
			isKept := known.Edition != "" || !known.IsMissing && t.stillExists(known)
			outputKeepsKnownPart[output] = outputKeepsKnownPart[output] || isKept
			if own != nil {
				keepsKnownPart[own] = keepsKnownPart[own] || isKept
			}
		}
	}

	for output, keeps := range outputKeepsKnownPart {
		if !keeps {
			name = output.outputName
		}
	}
	for folder, keeps := range keepsKnownPart {
		if !keeps && !folder.isCommitting {
			name = folder.name
		}
	}
	return name
}

// outputFolderOf returns the folder above the partition folders of a file.
func outputFolderOf(path string) string {
	folders := source.PossibleOutputFolders(path)
	return folders[len(folders)-1]
}

// stillExists reports whether a known file's path still leads to its content. The listing may be older than a commit.
func (t *tailer) stillExists(known KnownFile) bool {
	file, err := t.source.DataRoots.Open(known.Path)
	if err != nil {
		return false
	}
	defer file.Close()
	matches, err := fileid.MatchesFingerprint(file, known.fingerprint())
	return matches && err == nil
}
