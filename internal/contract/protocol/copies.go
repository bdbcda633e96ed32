package protocol

import (
	"cmp"
	"strings"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// FolderContains reports whether a clean, absolute path is the given folder, or lies inside it.
func FolderContains(folder, path string) bool {
	return strings.HasPrefix(path+"/", strings.TrimSuffix(folder, "/")+"/")
}

// IsCopyOfPlannedFile reports whether a retry may keep a file's earlier fragment, because the current one describes the
// same file or an unchanged copy of it on another host. It is false unless one of the plans has compared copies.
func IsCopyOfPlannedFile(earlier, current *workpb.Fragment) bool {
	before := cmp.Or(earlier.GetMember().GetArchive(), earlier).GetCopy()
	now := cmp.Or(current.GetMember().GetArchive(), current).GetCopy()
	wasCompared := before != nil || now != nil
	if !wasCompared || earlier.GetPath() != current.GetPath() || earlier.GetSizeBytes() != current.GetSizeBytes() {
		return false
	}
	modified := current.GetModifiedUnixNanos()
	return modified == earlier.GetModifiedUnixNanos() || before.GetEnds() == now.GetEnds() && modified < before.GetComparedUnixNanos()
}
