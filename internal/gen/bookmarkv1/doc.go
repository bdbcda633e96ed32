// Package bookmarkv1 is the generated code of proto/millrace/bookmark/v1, the stored form of bookmarks.
// It decides nothing: package bookmark and the planner read and write it.
package bookmarkv1
