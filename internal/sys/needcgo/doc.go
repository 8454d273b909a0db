// Package needcgo fails to compile without cgo, with a message that says so. The packages with C code import it then,
// because their own errors would only list undefined names.
package needcgo
