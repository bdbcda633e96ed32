package python

import (
	"crypto/sha256"
	"fmt"
	"sync"
)

const (
	// maxBytecodeCacheEntries is the number of compiled runners that a worker caches.
	maxBytecodeCacheEntries = 64
	// maxCachedBytecodeBytes is the size of the largest runner that is cached. A typical one takes about 100 KiB.
	maxCachedBytecodeBytes = 512 << 10
)

// runnerBytecodeCache caches the runner's bytecode, because compiling the runner takes longer than starting Python.
//
// A new process runs boot.py, which receives the runner's source and any cached bytecode. If there is no bytecode for
// its version of Python, it compiles the source and returns the result in its first frame. The cache is in the worker's
// memory and accepts only that frame, which precedes the job's module, so a function can't change an entry.
//
// However, a job can run code even earlier, for example with a sitecustomize module on its PYTHONPATH. The key
// therefore covers everything with which a job can influence Python's start: see bytecodeKey.
var runnerBytecodeCache = bytecodeCache{bytecodeByKey: map[bytecodeKey][]byte{}}

// bytecodeKey identifies the processes that may share bytecode. The runner is the Python program that loads and calls
// the user's function; see assembleRunnerSource.
type bytecodeKey struct {
	user        string
	uploadsDir  string            // the job's own folder of uploaded programs, if any
	startupHash [sha256.Size]byte // a hash of the interpreter's path, the variables, the requirements and the runner's source
}

// bytecodeCacheKey returns the key for a process that the batch starts.
func (s *callSession) bytecodeCacheKey() bytecodeKey {
	startup := fmt.Appendf(nil, "%q %q %q %s", s.interpreter, s.options.GetEnv(), s.options.GetRequirements(), s.runnerSource)
	key := bytecodeKey{user: s.jobOwner, startupHash: sha256.Sum256(startup)}
	if s.attempt.ProgramWorkDir != nil {
		key.uploadsDir, _ = s.attempt.ProgramWorkDir() // after an error, the process wouldn't have started
	}
	return key
}

type bytecodeCache struct {
	mu            sync.Mutex
	bytecodeByKey map[bytecodeKey][]byte
}

func (c *bytecodeCache) get(key bytecodeKey) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bytecodeByKey[key]
}

// put stores bytecode, unless it is empty or too large. A full cache starts over, since a miss costs only milliseconds.
func (c *bytecodeCache) put(key bytecodeKey, code []byte) {
	if len(code) == 0 || len(code) > maxCachedBytecodeBytes {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.bytecodeByKey) >= maxBytecodeCacheEntries {
		clear(c.bytecodeByKey)
	}
	c.bytecodeByKey[key] = code
}
