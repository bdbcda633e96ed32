package files

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// sidecarFilePattern matches the names of the documents and checksums that often come with a data set.
var sidecarFilePattern = regexp.MustCompile(`(?i)^((read_?me|licen[cs]e)([_-][a-z]+)?|copying|notice|changelog|citation|(md5|sha\d+)sums?|checksums?)` +
	`(\.(txt|rst|html|pdf|cff))?$|\.(md|md5|sha256)$`)

// withoutSidecarFiles leaves out files such as README.txt, with a note, if the names of all other files show one
// format with columns. It keeps all files of a program.
func withoutSidecarFiles(r connector.ListRequest, src *pb.Source, files []*workpb.Fragment) []*workpb.Fragment {
	takesAnyFile := src.GetFormat() == pb.Format_FORMAT_FILES || src.GetRecordStart() != ""
	if takesAnyFile || r.IsStream || jobspec.HasProgramReadingSource(r.Job) {
		return files
	}
	var companions, rest []*workpb.Fragment
	shared := src.GetFormat()
	for _, f := range files {
		name := location.Base(f.GetPath())
		called := source.FormatByExtension(name)
		if !formats.Lookup(called).HasColumns() && sidecarFilePattern.MatchString(name) && !isNamedExplicitly(src, name) {
			companions = append(companions, f)
			continue
		}
		if formats.IsMediaExtension(location.Ext(name)) {
			called = pb.Format_FORMAT_FILES
		}
		shared = cmp.Or(shared, called)
		if called != shared || !formats.Lookup(called).HasColumns() {
			return files
		}
		rest = append(rest, f)
	}
	extensions := map[string]bool{}
	for _, f := range rest {
		extensions[location.Ext(f.GetPath())] = true
	}
	mayBeData := func(f *workpb.Fragment) bool { return extensions[location.Ext(f.GetPath())] } // such as notice.pdf among invoices
	if len(companions) == 0 || len(rest) == 0 || slices.ContainsFunc(companions, mayBeData) {
		return files
	}
	r.AddNote(note.SkippedCompanions.New("files", note.FormatCountSuchAs(len(companions), "file that describes the data", "files that describe the data"), "file", companions[0].GetName()))
	return rest
}

// isNamedExplicitly reports whether a source names a file by its own path. A README or a LICENSE doesn't count unless the
// source has a format, because a shell may have expanded a pattern such as export/*.
func isNamedExplicitly(src *pb.Source, name string) bool {
	isWellKnown := strings.HasPrefix(name, "README") || strings.HasPrefix(name, "LICENSE")
	if isWellKnown && src.GetFormat() == pb.Format_FORMAT_UNSPECIFIED {
		return false
	}
	return slices.ContainsFunc(src.GetFiles(), func(entry string) bool { return location.Base(entry) == name })
}
