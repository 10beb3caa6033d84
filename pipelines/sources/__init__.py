"""Turn a user's files into the table `samples`. Each step only uses the result of the one before.

    list    `listing`   selects the files, and divides large tables into pieces
    read    `samples`   lets a module of `formats` split each file into records,
    map                 and the source's `Modality` map each record to samples
    join    `join`      adds the rows of other tables

`stages.index_sources` calls the steps in this order. `index` runs the middle two as a phase, for
the files that have changed. Later stages load a sample's content with `read`.
"""
