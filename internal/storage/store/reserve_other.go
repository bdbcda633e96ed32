//go:build !unix

package store

func diskSpace(string) (available, total int64) { return 0, 0 }
