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

// withoutSidecarFiles leaves out files such as README.txt, and adds a note about them. It does so only if the
// extensions of all other files indicate the same tabular format, because only then is it clear that the sidecars
// aren't data. A program receives all files.
func withoutSidecarFiles(r connector.ListRequest, src *pb.Source, files []*workpb.Fragment) []*workpb.Fragment {
	takesAnyFile := src.GetFormat() == pb.Format_FORMAT_FILES || src.GetRecordStart() != ""
	if takesAnyFile || r.IsStream || jobspec.HasProgramReadingSource(r.Job) {
		return files
	}

	var sidecars, dataFiles []*workpb.Fragment
	commonFormat := src.GetFormat()
	for _, f := range files {
		name := location.Base(f.GetPath())
		namedFormat := source.FormatByExtension(name)
		if !formats.Lookup(namedFormat).HasColumns() && sidecarFilePattern.MatchString(name) && !isNamedExplicitly(src, name) {
			sidecars = append(sidecars, f)
			continue
		}

		if formats.IsMediaExtension(location.Ext(name)) {
			namedFormat = pb.Format_FORMAT_FILES
		}
		commonFormat = cmp.Or(commonFormat, namedFormat)
		if namedFormat != commonFormat || !formats.Lookup(namedFormat).HasColumns() {
			return files
		}
		dataFiles = append(dataFiles, f)
	}

	// A sidecar with the same extension as the data may itself be data, such as notice.pdf among invoices.
	extensions := map[string]bool{}
	for _, f := range dataFiles {
		extensions[location.Ext(f.GetPath())] = true
	}
	mayBeData := func(f *workpb.Fragment) bool { return extensions[location.Ext(f.GetPath())] }
	if len(sidecars) == 0 || len(dataFiles) == 0 || slices.ContainsFunc(sidecars, mayBeData) {
		return files
	}

	count := note.FormatCountSuchAs(len(sidecars), "file that describes the data", "files that describe the data")
	r.AddNote(note.SkippedCompanions.New("files", count, "file", sidecars[0].GetName()))
	return dataFiles
}

// isNamedExplicitly reports whether a source names a file by its own path. A README or a LICENSE doesn't count unless
// the source has a format, because a shell may have expanded a pattern such as export/*.
func isNamedExplicitly(src *pb.Source, name string) bool {
	isWellKnown := strings.HasPrefix(name, "README") || strings.HasPrefix(name, "LICENSE")
	if isWellKnown && src.GetFormat() == pb.Format_FORMAT_UNSPECIFIED {
		return false
	}
	return slices.ContainsFunc(src.GetFiles(), func(entry string) bool { return location.Base(entry) == name })
}
