package command

import (
	"bytes"
	"encoding/binary"
	"errors"
	"strconv"
)

// ErrOverflow reports that a sum does not fit into 64 bits.
var ErrOverflow = errors.New("the sum is out of range")

// Sum returns the result of OpAdd for a key. A missing key counts as 0. A value must be a decimal integer of 64 bits,
// with an optional sign and surrounding white space. These rules are part of the command format.
//
// The error is ErrOverflow, or wraps strconv.ErrSyntax or strconv.ErrRange if the value is not such an integer.
func Sum(value []byte, exists bool, amount int64) (int64, error) {
	if !exists {
		return amount, nil
	}
	before, err := strconv.ParseInt(string(bytes.Trim(value, " \t\n\v\f\r")), 10, 64)
	if err != nil {
		return 0, err
	}
	sum := before + amount
	if (sum < before) != (amount < 0) {
		return 0, ErrOverflow
	}
	return sum, nil
}

// Counts contains the sum of each OpCount of a command, as signed varints. It is a string so that outcomes are
// comparable and immutable.
type Counts string

// Next removes the first sum and returns it.
func (c *Counts) Next() int64 {
	sum, n := binary.Varint([]byte((*c)[:min(len(*c), binary.MaxVarintLen64)]))
	*c = (*c)[max(0, n):]
	return sum
}

// SetSum returns the operation that stores the result of OpAdd.
func SetSum(key []byte, sum int64) Operation {
	return Operation{Op: OpSet, Key: key, Value: strconv.AppendInt(nil, sum, 10), Options: KeepLease}
}
