package files

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

// With --output-name, each input file has its own output file, which is named after it. The existing outputs then show
// what is done, just as the bookmark does, and the two can disagree: an output may have been deleted, or may predate
// the bookmark. This file corrects the actions that were chosen from the bookmark alone.

// reconcileWithOutputs compares each file with its output, as Make does, and corrects the file's action. It does
// nothing unless outputs are named after inputs. It returns the value for KnownFiles.dir_folder.
func (s *incrementalSelector) reconcileWithOutputs(ctx context.Context, compared *fileid.Comparison) (dirFolder string, err error) {
	if !s.hasOutputPerInput() {
		return "", nil
	}
	if strings.Contains(s.settings.OutputNamePattern, "{dir}") {
		if dirFolder, err = s.resolveDirPlaceholderRoot(compared.CurrentPath); err != nil {
			return "", err
		}
	}

	outputs := make([]sink.ItemOutput, len(s.candidates))
	for i, c := range s.candidates {
		outputs[i] = sink.OutputForInput(s.settings.OutputNamePattern, c.fragment, i, s.selection.GetDirFolder())
	}
	modTimes, err := s.outputModTimes(ctx, outputs)
	if err != nil {
		return "", err
	}

	missingByOutput := map[string]*bookmarkpb.KnownFile{}
	for _, k := range compared.MissingFiles {
		missingByOutput[k.GetOutput()] = k
	}

	var upToDate, stale []sink.ItemOutput
	for i, c := range s.candidates {
		name := outputs[i].Name
		at, exists := modTimes[name]
		_, hasRecordedOutput := modTimes[c.KnownFile.GetOutput()]
		switch formerInput := missingByOutput[name]; {
		case hasRecordedOutput && !c.willBeRead(): // neither the file nor its output needs work
			continue
		case c.KnownFile.GetOutput() == name && c.Kind != fileid.Unchanged: // the file's own output is outdated
			c.action = actionRead
			s.result.ReplaceableOutputs = append(s.result.ReplaceableOutputs, name)
		case !exists: // the output was never written, or was deleted
			c.action = actionRead
			if formerInput != nil {
				formerInput.Output = ""
			}
		case formerInput != nil: // the output belongs to an input that is now missing
			return "", processor.FatalWithNote(note.OutputNameTaken.New("file", c.name(),
				"name", name, "old", location.Redacted(formerInput.GetPath())))
		case sink.IsOlderThanInput(at, c.fragment) && !s.Increment.Allows(pb.IfChanged_IF_CHANGED_SKIP):
			c.action = actionDefer
			stale = append(stale, outputs[i])
			continue
		default: // the output is unknown to the bookmark, but counts as this file's result
			c.action = actionMarkAsRead
			upToDate = append(upToDate, outputs[i])
		}
		c.outputName = name
	}

	if n := len(upToDate); n > 0 {
		s.AddNote(note.AdoptedOutputs.New("outputs", note.FormatCountSuchAs(n, "existing output", "existing outputs"),
			"name", upToDate[0].Name))
	}
	if n := len(stale); n > 0 {
		s.AddNote(note.OlderOutputs.New("items", note.FormatCountSuchAs(n, "file", "files"),
			"item", stale[0].ItemDescription, "name", stale[0].Name))
	}
	return dirFolder, nil
}

// outputModTimes checks the names of the files' outputs, and returns the modification time of each output that exists.
// It includes the outputs that the bookmark records under the names of an earlier pattern.
func (s *incrementalSelector) outputModTimes(ctx context.Context, outputs []sink.ItemOutput) (map[string]time.Time, error) {
	if err := sink.CheckOutputNames(outputs); err != nil || s.settings.OutputModTimes == nil {
		return nil, err
	}

	var names []string
	for i, c := range s.candidates {
		names = append(names, outputs[i].Name)
		if own := c.KnownFile.GetOutput(); own != "" && own != outputs[i].Name {
			names = append(names, own)
		}
	}
	return s.settings.OutputModTimes(ctx, names)
}

// resolveDirPlaceholderRoot finds the folder that the placeholder {dir} is relative to. That folder stays the same as
// in the first run, even if a later run names only subfolders.
func (s *incrementalSelector) resolveDirPlaceholderRoot(currentPath func(path string) string) (string, error) {
	common := sink.CommonFolder(slices.Values(slices.Sorted(maps.Keys(s.sourceListing.ResolvedPaths))))
	folder := common
	if old := s.knownFiles.GetDirFolder(); old != "" {
		// Walk up from the inputs' common folder until the folder of the earlier runs is reached.
		for s.FileOptions.ResolveSymlinks(folder) != currentPath(old) {
			if folder == location.Dir(folder) {
				return "", processor.FatalWithNote(note.DirMoved.New("old", currentPath(old), "folder", common))
			}
			folder = location.Dir(folder)
		}
	}

	s.selection.DirFolder = folder
	return s.FileOptions.ResolveSymlinks(folder), nil
}
