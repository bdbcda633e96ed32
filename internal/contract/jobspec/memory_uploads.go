package jobspec

import (
	"fmt"
	"path/filepath"

	pb "github.com/millrace/millrace/api/millracev1"
)

const (
	// MemoryUploadFolder contains the paths that the coordinator gives to uploads from a client's memory.
	MemoryUploadFolder = "/uploads"
	// pathHashBytes is how many bytes of an upload's hash appear in its path.
	pathHashBytes = 8
)

// MemoryUploadPath returns the path for an upload from memory, which must have a name and a hash.
func MemoryUploadPath(u *pb.Upload) string {
	return filepath.Join(MemoryUploadFolder, fmt.Sprintf("%.*x", pathHashBytes, u.GetSha256()), u.GetName())
}

// IsMemoryUpload reports whether an upload's path is the result of MemoryUploadPath. The folder alone doesn't show this,
// because a client may have a real folder of that name.
func IsMemoryUpload(u *pb.Upload) bool {
	return len(u.GetSha256()) > 0 && u.GetPath() == MemoryUploadPath(u)
}
