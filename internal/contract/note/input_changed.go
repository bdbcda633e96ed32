package note

import pb "github.com/millrace/millrace/api/millracev1"

// FileIsGone is the value "change" of an InputChanged note about a missing file.
const FileIsGone = "is no longer there"

// IndicatesModifiedInput reports whether a failure's notes say that an input file exists, but differs from the planned
// one. Unlike a missing file, which may be on a volume that isn't mounted, such a file fails every retry as well.
func IndicatesModifiedInput(causes []*pb.Note) bool {
	changed := InputChanged.FindIn(causes)
	return changed != nil && changed.GetValues()["change"] != FileIsGone
}
