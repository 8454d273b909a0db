/** The parameters of a statement, or a row of its result. */
export type Row = (string | null)[]
