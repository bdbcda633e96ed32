package note

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
)

var pythonVersion = &Kind{Name: "python_version", Severity: Remark}

// NewPythonVersionReport returns an internal note that reports under which version of Python, such as 3.12, an attempt
// has called a function. Clients never see it, but ForClients warns if the attempts disagree.
func NewPythonVersionReport(function, version string) *pb.Note {
	return pythonVersion.New("function", function, "version", version)
}

// mixedPythonVersionsWarning returns a warning if a function has run under two versions of Python, and otherwise nil.
func mixedPythonVersionsWarning(notes []*pb.Note) *pb.Note {
	for i, n := range notes {
		if !pythonVersion.Is(n) {
			continue
		}
		// The list has no duplicates, so a second note about the function has another version.
		function := n.Values["function"]
		isSameFunction := func(other *pb.Note) bool { return pythonVersion.Is(other) && other.Values["function"] == function }
		if first := slices.IndexFunc(notes, isSameFunction); first < i {
			return MixedPythons.New("function", function, "first", notes[first].Values["version"], "second", n.Values["version"])
		}
	}
	return nil
}
