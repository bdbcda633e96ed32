// Package buildid identifies the build of the running binary. Two binaries with the same version of Millrace can
// contain different Go functions, and only their build IDs tell them apart.
package buildid

import (
	"debug/elf"
	"io"
	"os"
	"regexp"
	"runtime"
	"sync"
)

// Current returns the last eight characters of the build ID that Go has put in this binary, which are part of a hash
// of its content. It returns "" if the binary is unreadable, or was linked without a standard build ID.
func Current() string { return cachedBuildID() }

var cachedBuildID = sync.OnceValue(func() string {
	path := "/proc/self/exe" // stays valid after an upgrade has replaced the file
	if runtime.GOOS != "linux" {
		path, _ = os.Executable() // after an error, Open fails too
	}

	program, err := os.Open(path)
	if err != nil {
		return ""
	}
	defer program.Close()
	return readBuildID(program)
})

// maxHeaderBytes bounds the search. In formats other than ELF, the linker puts the ID near the start of the file.
const maxHeaderBytes = 64 << 10

func readBuildID(program io.ReaderAt) string {
	var offset int64
	if f, err := elf.NewFile(program); err == nil {
		if section := f.Section(".note.go.buildid"); section != nil {
			offset = int64(section.Offset)
		}
	}

	header := make([]byte, maxHeaderBytes)
	n, _ := program.ReadAt(header, offset) // a short read may still contain the ID

	// A build ID consists of four hashes of 20 characters, separated by slashes. The last hash covers the binary.
	found := regexp.MustCompile(`(?:[\w-]{20}/){3}[\w-]{12}([\w-]{8})`).FindSubmatch(header[:n])
	if found == nil {
		return ""
	}
	return string(found[1])
}
